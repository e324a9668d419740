"""Joins that run into a problem in the VM, on the server, or in the settings of the cluster."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.one_disk import PHOTO, with_photo
from support.scenarios.releases import PRESENT, PREVIOUS
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    ONLY_PVE3,
    all_ready,
    before,
    k3s,
    nodes_with_running_vm,
    ready_members,
    take_out,
    until_not_ready,
    use_k3s,
    uuids,
    when,
)

# --- in the VM ---------------------------------------------------------------------------------------------------


def test_server_that_has_lost_only_its_unit_keeps_its_place_in_etcd(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    there = uuids(lab)
    with_photo(lab, "k3s-vm-pve1")
    lab.shell("k3s-vm-pve1", "systemctl stop k3s && rm /etc/systemd/system/k3s.service")
    until_not_ready(lab, "k3s-vm-pve1")

    run = homelab()

    assert run.exit_code == 3, run.text
    assert "the k3s systemd unit is missing from the VM" in run.err
    assert "k3s-vm-pve1" in k3s(lab)["nodes"]
    assert uuids(lab) == there

    assert "rebuild k3s-vm-pve1" in run.err
    rebuilt = homelab("rebuild", "k3s-vm-pve1", "--yes")
    assert (rebuilt.exit_code, lab.shell("k3s-vm-pve1", f"cat {PHOTO}")) == (0, "mine\n"), rebuilt.text


@pytest.mark.parametrize(("disks", "said"), [(2, "cannot check the data disk"), (1, "/etc/default/k3s cannot be read")])
def test_guest_that_requires_a_sudo_password_is_reported(lab: Lab, homelab: Homelab, disks: int, said: str) -> None:
    lab.reset("healthy", disks=disks)
    take_out(lab, NAME)
    lab.fault("sudo-password", machine=NAME)

    run = homelab()

    assert run.exit_code == 3, run.text
    assert said in run.err, run.err
    assert "sudo without a password" in run.err
    assert ready_members(lab) == ALL_MEMBERS - {NAME}


# --- at the server -----------------------------------------------------------------------------------------------


def when_it_has_a_node(lab: Lab, happens: Callable[[Lab], None]) -> None:
    """The VM has registered, and is not Ready yet."""
    when(lab, lambda: NAME in k3s(lab)["nodes"], lambda: happens(lab))


def server_goes_away(lab: Lab) -> None:
    lab.fault("server-off", machine="k3s-server")


def server_comes_back_soon(lab: Lab) -> None:
    server_goes_away(lab)
    lab.later(60.0, lab.clear_faults)


def test_join_retries_a_server_that_is_briefly_down(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    when_it_has_a_node(lab, server_comes_back_soon)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert f"{NAME} joined cluster as agent" in run.out
    lab.wait_until(lambda: all_ready(lab))


def test_join_reports_a_server_that_stays_down(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    when_it_has_a_node(lab, server_goes_away)

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert f"{NAME} is not joined: it did not become Ready" in run.err
    assert lab.env["K3S_EXISTING_NODE_IP"] in run.err
    assert f"kubectl describe node {NAME}" in run.err


def test_server_without_a_k3s_node_reports_its_own_version(lab: Lab, homelab: Homelab) -> None:
    """A server with --disable-agent has no Node."""
    lab.reset("unjoined")
    lab.shell("k3s-server", "kubectl label node k3s-server node-role.kubernetes.io/control-plane-")

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert f"copying k3s {PRESENT}" in run.steps


# --- in the cluster ----------------------------------------------------------------------------------------------


def learner_that_never_votes(lab: Lab) -> None:
    lab.fault("learner", for_ever=1)


def older_server(lab: Lab) -> None:
    """Just before k3s is started in the VM."""
    before(lab, ".*systemctl restart.* k3s-agent", lambda: use_k3s(lab, "k3s-server", PREVIOUS))


@pytest.mark.parametrize(
    ("happens", "role", "said", "cure"),
    [
        (learner_that_never_votes, "server", "another server is still joining: timed out after", "Wait five minutes"),
        (older_server, "agent", "is not joined: k3s in the VM is newer than on one of the servers", "Set K3S_VERSION"),
    ],
)
def test_join_that_times_out_reports_the_cause(
    lab: Lab, homelab: Homelab, happens: Callable[[Lab], None], role: str, said: str, cure: str
) -> None:
    lab.reset("unjoined")
    happens(lab)

    run = homelab(K3S_ROLE_3=role, **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert said in run.err
    assert cure in run.err
    assert nodes_with_running_vm(lab) == ["pve3"]


CONFIG = "/etc/rancher/k3s/config.yaml"


def test_new_server_copies_only_the_shared_settings(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", flags="cluster-cidr=10.52.0.0/16")
    lab.shell("k3s-server", f"echo 'write-kubeconfig-mode: 644' >> {CONFIG}")

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert ready_members(lab) == {"k3s-server", NAME}, run.text
    written = lab.shell(NAME, f"cat {CONFIG}")
    assert "cluster-cidr: 10.52.0.0/16" in written
    assert "kubeconfig" not in written


@pytest.mark.parametrize(
    ("line", "said"),
    [
        (f"echo '- a list' > {CONFIG}", f"{CONFIG}: it is not a mapping of keys to values"),
        (f"echo 'a: b: c' > {CONFIG}", f"{CONFIG}: line 1 is not valid YAML"),
        (f"mkdir {CONFIG}", f"{CONFIG} cannot be read"),
    ],
    ids=["list", "no-yaml", "folder"],
)
def test_unreadable_server_settings_stop_the_join(lab: Lab, homelab: Homelab, line: str, said: str) -> None:
    lab.reset("unjoined")
    lab.shell("k3s-server", f"mkdir -p /etc/rancher/k3s && {line}")

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert said in run.err
    assert "bug in homelab" not in run.text
    assert ready_members(lab) == {"k3s-server"}
