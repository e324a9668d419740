"""A release refuses the feature gates that its Kubernetes has removed or locked."""

from __future__ import annotations

import pytest

from pvelab.k3s.feature_gates import find_refusal
from pvelab.k3s.release import k3s_binary
from pvelab.lab import Lab
from support.scenarios.releases import NEXT_RELEASE, PRESENT

SERVER = "k3s-server"


@pytest.mark.parametrize(
    ("argument", "refusal"),
    [
        ("--feature-gates=NodeSwap=true,SidecarContainers=true", "unrecognized feature gate: SidecarContainers"),
        (
            "feature-gates=HostnameOverride=false",
            "cannot set feature gate HostnameOverride to false, feature is locked to true",
        ),
        ("feature-gates=HostnameOverride=true", ""),
        ("node-labels=SidecarContainers=true", ""),
    ],
)
def test_only_the_newer_release_refuses_a_gate(argument: str, refusal: str) -> None:
    assert (find_refusal([argument], PRESENT), find_refusal([argument], NEXT_RELEASE)) == ("", refusal)


@pytest.mark.parametrize(
    ("flag", "prefix"),
    [
        (
            "kube-apiserver-arg",
            "panic: failed to merge global and in-flight KubeletConfiguration while setting defaults, error",
        ),
        ("kubelet-arg", "kubelet exited"),
    ],
)
def test_server_with_a_removed_gate_keeps_exiting(lab: Lab, flag: str, prefix: str) -> None:
    async def install(admin):
        admin.site.machine(SERVER).files.write("/usr/local/bin/k3s", k3s_binary(NEXT_RELEASE))

    lab.reset("fresh")
    lab.as_admin(install)
    lab.shell(SERVER, f"echo '{flag}: feature-gates=SidecarContainers=true' >> /etc/rancher/k3s/config.yaml")

    lab.shell(SERVER, "; ".join(["systemctl restart --no-block k3s", *["sleep 10"] * 6]))

    log = lab.shell(SERVER, "journalctl -u k3s -o cat --no-pager")
    assert log.count(f"{prefix}: unrecognized feature gate: SidecarContainers") > 1
