"""After a user rolls a VM back to a snapshot, they can keep that state or rebuild the VM."""

from __future__ import annotations

import re

import pytest

from pvelab.lab import Lab
from support.output import PROBLEM
from support.scenarios.harness import Homelab, Run
from support.scenarios.world import ALL_MEMBERS, before, k3s, ready_members, system_disk, until_not_ready, vm_on, voters

PHOTO = "/var/lib/rancher/k3s/storage/pvc-1/photo"
STEP = re.compile(r"(?P<cluster>kubectl [^;\n]+)|(?P<node>qm [^;\n]+)|--env \S+ (?P<here>[^;\n]+)")
STAY, FRESH = 0, 1


def roll_back(lab: Lab, homelab: Homelab, node: str, disks: int, *, is_started: bool) -> str:
    """Take a snapshot, renew the VM so that it gets a data disk, and roll back. Return the snapshot's OS disk."""
    lab.reset("healthy", disks=disks)
    (vmid, vm), name = vm_on(lab, node), f"k3s-vm-{node}"
    lab.shell(name, f"mkdir -p {PHOTO.rpartition('/')[0]}; echo older > {PHOTO}")
    lab.shell(node, f"qm snapshot {vmid} before")
    assert homelab("renew", node).exit_code == 0
    lab.shell(name, f"echo newer > {PHOTO}")
    lab.shell(node, f"qm rollback {vmid} before")
    until_not_ready(lab, name)
    if is_started:
        lab.shell(node, f"qm start {vmid}")
        lab.wait_until(lambda: name in ready_members(lab))
    return system_disk(vm)


def follow(lab: Lab, homelab: Homelab, node: str, run: Run, way: int) -> None:
    """Run the commands of one suggested alternative, each on the right machine."""
    assert (run.exit_code, "kubectl delete node" in run.err) == (3, node == "pve1"), run.text
    for step in STEP.finditer(PROBLEM.findall(run.err)[-1].split("To rebuild the VM")[way]):
        if step["here"]:
            done = homelab(*step["here"].split())
            assert done.exit_code == 0, done.text
        else:
            lab.shell(node if step["node"] else "k3s-server", step[0])


def assert_quiet(lab: Lab, homelab: Homelab) -> None:
    run = homelab()
    assert (run.exit_code, ready_members(lab)) == (0, ALL_MEMBERS), run.text
    assert "; 0 changed, 0 failed" in run.out
    assert (voters(lab), k3s(lab)["lost_writes"]) == (["k3s-server", "k3s-vm-pve1", "k3s-vm-pve2"], [])


@pytest.mark.parametrize(
    ("node", "disks", "is_started"),
    [("pve3", 1, False), ("pve1", 1, False), ("pve1", 2, False)],
    ids=["agent", "server", "server-with-data-disk"],
)
def test_user_can_keep_the_snapshot(lab: Lab, homelab: Homelab, node: str, disks: int, is_started: bool) -> None:
    system = roll_back(lab, homelab, node, disks, is_started=is_started)
    if (node, disks) == ("pve1", 1):
        refused = homelab("data-disk", node)
        assert_server_stays_off(lab, refused)
        assert "Do not start k3s in this VM as its former etcd member" in refused.err

    follow(lab, homelab, node, homelab(), STAY)

    assert (system_disk(vm_on(lab, node)[1]), lab.shell(f"k3s-vm-{node}", f"cat {PHOTO}")) == (system, "older\n")
    assert_quiet(lab, homelab)


@pytest.mark.parametrize(
    ("node", "disks", "is_started"),
    [("pve3", 1, True), ("pve1", 1, False), ("pve3", 2, False)],
    ids=["running-agent", "server", "agent-with-data-disk"],
)
def test_user_can_rebuild_with_the_newest_data(
    lab: Lab, homelab: Homelab, node: str, disks: int, is_started: bool
) -> None:
    system = roll_back(lab, homelab, node, disks, is_started=is_started)

    follow(lab, homelab, node, homelab(), FRESH)

    assert system_disk(vm_on(lab, node)[1]) != system
    assert lab.shell(f"k3s-vm-{node}", f"cat {PHOTO}") == ("newer\n" if disks == 1 else "older\n")
    assert_quiet(lab, homelab)


def test_user_can_keep_the_snapshot_after_deleting_the_newer_data_disk(lab: Lab, homelab: Homelab) -> None:
    system = roll_back(lab, homelab, "pve3", 1, is_started=True)
    unused = [key for key in vm_on(lab, "pve3")[1]["config"] if key.startswith("unused")]
    lab.shell(
        "pve3",
        f"qm set 102 --delete {','.join(key for key in unused if system not in vm_on(lab, 'pve3')[1]['config'][key])}",
    )

    follow(lab, homelab, "pve3", homelab(), STAY)

    assert system_disk(vm_on(lab, "pve3")[1]) == system
    assert_quiet(lab, homelab)


def assert_server_stays_off(lab: Lab, run: Run) -> None:
    assert (run.exit_code, vm_on(lab, "pve1")[1]["status"]) == (3, "stopped"), run.text
    assert k3s(lab)["lost_writes"] == []


def test_server_from_a_snapshot_taken_during_its_rebuild_only_starts_as_a_new_member(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("healthy")
    assert homelab("--replace", "pve1").exit_code == 0
    before(lab, "POST /nodes/pve1/qemu/100/config", lambda: lab.shell("pve1", "qm snapshot 100 nightly"))
    homelab("--replace", "pve1")
    lab.shell("pve1", "qm stop 100; qm rollback 100 nightly")
    until_not_ready(lab, "k3s-vm-pve1")
    assert "homelab-unfinished" in vm_on(lab, "pve1")[1]["config"]["tags"]

    run = homelab()
    assert_server_stays_off(lab, run)
    assert "its k3s data is stale" in run.err

    undo = homelab("undo", "pve1", "--yes")
    assert_server_stays_off(lab, undo)
    assert "stale etcd data" in undo.err

    assert_server_stays_off(lab, homelab("--replace", "pve1", IMG_STORAGE_1="missing"))

    lab.fault("on", do="error", command="*kubectl delete node*", status=1, text="forbidden")
    lab.fault("agent-missing")  # that error affects only SSH, so another server's guest agent would delete the Node
    assert_server_stays_off(lab, homelab("--replace", "pve1"))
    lab.clear_faults()
    assert_server_stays_off(lab, homelab())

    rebuild = homelab("--replace", "pve1")
    assert rebuild.exit_code == 0, rebuild.text
    assert_quiet(lab, homelab)
