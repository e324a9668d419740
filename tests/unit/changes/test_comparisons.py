"""The changes that each setting finds, and how they are described."""

from __future__ import annotations

import pytest

from homelab.changes import hardware, k3s_flags, labels
from homelab.config.k3s_args import server_args
from homelab.k3s_manager.cluster import args_file
from homelab.model import Action, Verdict
from homelab.model.change import Approval, Change, Impact
from homelab.report import change_messages
from unit.builders import node_config, node_facts, node_plan, vm


def compare_flags(old: str, new: str, in_config_file: dict[str, object]) -> list[Change]:
    flags = [server_args(text) if text else () for text in (old, new)]
    return list(k3s_flags.compare("K3S_SERVER_ARGS", *flags, *(args_file.merge(in_config_file, one) for one in flags)))


def test_labels_are_added_and_changed_but_never_removed() -> None:
    config = node_config(labels=(("disk", "ssd"), ("gpu", ""), ("rack", "2")))

    changes = labels.compare(config, {"disk": "hdd", "rack": "2", "own": "yes"})

    assert [(change.old, change.new) for change in changes] == [("disk=hdd", "disk=ssd"), ("", "gpu=")]


@pytest.mark.parametrize(
    ("old", "new", "note"),
    [
        ("", "--disable servicelb", "This uninstalls ServiceLB, so LoadBalancer"),
        ("", "--disable my-app", "This uninstalls everything in the manifest"),
        ("", "--disable coredns", ""),
        ("--disable traefik", "", "This installs traefik again."),
        ("--disable coredns", "", "--disable=coredns stays in effect, because"),
        ("--debug", "", ""),
        ("", "--node-taint a=b:NoSchedule", "k3s sets taints only when a node first joi"),
        ("", "--node-label a=b", ""),
        ("--node-label a=b", "--node-label a=c", ""),
        ("--node-label a=b", "", "a=b stays on the node until you remove it "),
    ],
)
def test_effects_that_the_flags_do_not_show_are_explained(old: str, new: str, note: str) -> None:
    changes = compare_flags(old, new, {"disable": ["coredns"]})

    assert " ".join(change_messages.list_notes(changes))[:42] == note


def test_flags_are_described_without_secrets() -> None:
    new = "--kube-apiserver-arg oidc-client-secret=hunter2 --etcd-s3-config-secret s3"

    changes = compare_flags("--etcd-s3-secret-key hunter2", new, {})

    assert [change.new or change.old for change in changes] == [
        "--kube-apiserver-arg=oidc-client-secret=***",
        "--etcd-s3-config-secret=s3",
        "--etcd-s3-secret-key=***",
    ]
    assert "hunter2" not in repr(changes)


def test_agents_fetch_only_some_server_flags() -> None:
    settings = {"disable": ["traefik"], "embedded-registry": False, "egress-selector-mode": "pod"}

    assert list(map(str, k3s_flags.list_fetched(settings))) == ["--egress-selector-mode=pod"]


@pytest.mark.parametrize(
    ("action", "approval"), [(Action.KEEP, Approval.OTHER_COMMAND), (Action.REPLACE, Approval.INCLUDED)]
)
def test_hardware_differences_have_both_values_and_take_a_rebuild(action: Action, approval: Approval) -> None:
    found = vm(
        {"tags": "homelab", "cores": "4", "memory": "8192", "net0": "virtio=BC:24:11:00:00:01,bridge=vmbr0,tag=7"}
    )
    config = node_config(cores=2, memory_mib=1536, bridges=("vmbr1",), disk_bytes=1)

    changes = list(hardware.compare(node_plan(action, node_facts(Verdict.HEALTHY, found)._replace(config=config))))

    assert change_messages.format_table(changes) == [
        "cores    4 -> 2            VM_CORES_1",
        "memory   8 GiB -> 1.5 GiB  VM_MEMORY_1",
        "bridges  vmbr0.7 -> vmbr1  NETWORK_IFACES_1",
    ]
    assert {(change.impact, change.approval) for change in changes} == {(Impact.REBUILD, approval)}
