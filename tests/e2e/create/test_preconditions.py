"""The checks that must pass before a VM is created, deleted or finished."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.unjoined_vm import forget_join
from support.scenarios.world import NO_JOIN, before, nodes_with_running_vm, twin, uuids, vm_on

# --- absent, or only not to be seen ------------------------------------------------------------------------------


def test_token_that_may_not_see_vms_creates_none(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell("pve1", "pveum user token modify root@pam lab --privsep 1")
    lab.shell("pve1", "pveum acl modify / --tokens 'root@pam!lab' --roles PVESysAdmin")
    there = lab.snapshot()

    run = homelab("--via", "api")

    assert run.exit_code == 1, run.text
    assert "error: pve1, pve2, pve3: no changes were made: cannot tell whether the VM exists: the API token" in run.err
    assert "is not allowed to see all VMs (VM.Audit on /vms)" in run.err
    assert lab.snapshot()["vms"] == there["vms"]
    assert lab.writes == []


WITHOUT_PVE3 = {"NODE_3": None, "STORAGE_3": None, "IMG_STORAGE_3": None}


def switch_off_pve3_for_long(lab: Lab) -> None:
    """Keep pve3 off until its VMs are listed without names, which cannot be read over SSH either."""
    lab.fault("node-down", node="pve3")
    lab.fault("ssh-refused", node="pve1")
    lab.fault("ssh-refused", node="pve2")
    while "k3s-vm-pve3" in lab.shell("pve1", "pvesh get /cluster/resources --type vm"):
        lab.shell("pve1", "sleep 10")


def test_unknown_names_on_an_offline_node_do_not_hide_a_listed_vm(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    switch_off_pve3_for_long(lab)

    run = homelab("--via", "api", **WITHOUT_PVE3)

    assert run.exit_code == 0, run.text
    assert run.out.count("is healthy, skipping.") == 2
    assert lab.writes == []


def test_vm_that_may_be_on_a_member_that_is_off_is_not_created_a_second_time(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", without="pve1")
    switch_off_pve3_for_long(lab)

    run = homelab("--via", "api", **WITHOUT_PVE3, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert "pve1: no changes were made: the names of some VMs cannot be read" in run.err
    assert lab.writes == []


@pytest.mark.parametrize("seed", ["fresh", "stopped"])
def test_without_quorum_nothing_is_written(lab: Lab, homelab: Homelab, via: str, seed: str) -> None:
    lab.reset(seed)
    for node in ("pve1", "pve2"):
        lab.fault("node-down", node=node)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert "the Proxmox cluster has no quorum" in run.err
    assert "pvecm status" in run.err
    assert lab.writes == []


def test_vm_on_which_a_task_runs_is_kept(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    vmid, _ = vm_on(lab, "pve3")
    there = lab.snapshot()
    lab.fault("task-runs", node="pve3", kind="vzdump", vmid=vmid)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert "a Proxmox task is running on the VM (vzdump)" in run.err
    assert "--source active" in run.err
    assert lab.snapshot()["vms"] == there["vms"]
    assert lab.writes == []


# --- changed meanwhile -------------------------------------------------------------------------------------------


def backed_up(lab: Lab) -> None:
    lab.fault("task-runs", node="pve3", kind="vzdump", vmid=102)


def started_by_a_person(lab: Lab) -> None:
    lab.shell("pve3", "qm start 102")


def given_a_disk(lab: Lab) -> None:
    lab.shell("pve3", "qm set 102 --scsi1 vmdata:8")


def moved_away(lab: Lab) -> None:
    lab.move_vm(102, "pve2")


def edited(lab: Lab) -> None:
    lab.shell("pve3", "qm set 102 --onboot 0")


@pytest.mark.parametrize(
    ("change", "said", "cure"),
    [
        (started_by_a_person, "it has changed since it was checked (it is now running)", "Try again."),
        (edited, "it has changed since it was checked (these settings differ: onboot)", "Try again."),
        (backed_up, "a Proxmox task is running on it (vzdump)", "--source active"),
        (given_a_disk, "it has changed since it was checked (these settings differ: scsi1)", "Try again."),
        (moved_away, "where the VM is now", "on each Proxmox host:\n    qm list"),
    ],
)
def test_vm_that_changes_between_inspection_and_rebuild_keeps_its_os(
    lab: Lab, homelab: Homelab, via: str, change: Callable[[Lab], None], said: str, cure: str
) -> None:
    lab.reset("stopped")
    forget_join(lab)
    there = uuids(lab)
    before(lab, "POST .*/download-url", lambda: change(lab))

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert uuids(lab) == there
    assert ("pve3" in nodes_with_running_vm(lab)) == (change is started_by_a_person)
    assert said in run.err
    assert cure in run.err


# --- another run at the same time --------------------------------------------------------------------------------


@pytest.mark.parametrize("moment", ["GET /nodes/pve1/qemu", "POST /nodes/pve1/qemu"])
def test_vm_that_another_run_has_created_meanwhile_is_not_created_a_second_time(
    lab: Lab, homelab: Homelab, via: str, moment: str
) -> None:
    before(lab, moment, lambda: twin(lab, 100, "pve1", "K3s-vm-pve1"))

    run = homelab("--via", via, NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert list(lab.snapshot()["vms"]) == [100]
    assert "pve1: cannot create VM k3s-vm-pve1: VM 100 now has that name" in run.err
    assert "Try again when the other VM has been created." in run.err


def test_no_vm_is_created_on_a_node_while_another_run_creates_one_there(lab: Lab, homelab: Homelab, via: str) -> None:
    before(lab, "GET /nodes/pve1/qemu", lambda: lab.fault("task-runs", node="pve1", kind="qmcreate", vmid=100))

    run = homelab("--via", via, NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert lab.snapshot()["vms"] == {}
    assert ": another VM is being created on this host" in run.err


def test_short_lived_vm_does_not_block_a_concurrent_creation(lab: Lab, homelab: Homelab) -> None:
    read = "/nodes/pve2/qemu/300/config"
    before(lab, "POST .*/download-url", lambda: lab.shell("pve2", "qm create 300"))
    before(lab, f"GET {read}", lambda: lab.shell("pve2", "qm destroy 300"))

    run = homelab("--via", "api", NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert [request.path for request in lab.requests].count(read) == 1
    assert list(lab.snapshot()["vms"]) == [100]
