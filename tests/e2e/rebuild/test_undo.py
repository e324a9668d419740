"""A rebuilt VM keeps its previous OS disk, and `undo` boots from it again."""

from __future__ import annotations

import json
import re
from typing import Any

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh, with_two_disks_and_one
from support.scenarios.interruptions import killed, left_over, tags
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_disk import PHOTO
from support.scenarios.world import (
    ALL_MEMBERS,
    NO_JOIN,
    before,
    cannot_move_data,
    change,
    giving_up,
    k3s,
    never_joined,
    ready_members,
    system_disk,
    until_not_ready,
    uuids,
    vm_on,
    voters,
    work_on,
)

PVE3 = "k3s-vm-pve3"


def seen(lab: Lab, node: str = "pve3") -> tuple[str, set[str], dict[str, Any]]:
    """The disk that the node's VM boots from, those that it keeps, and its other settings."""
    _, vm = vm_on(lab, node)
    kept = {text for key, text in vm["config"].items() if key.startswith("unused")}
    mutable = ("unused", "scsi0", "description", "digest", "vmgenid")
    return system_disk(vm), kept, {key: text for key, text in vm["config"].items() if not key.startswith(mutable)}


@pytest.mark.parametrize(
    ("via", "seed", "node", "disks"),
    [("api", "stopped-server", "pve1", 2), ("ssh", "stopped", "pve3", 1)],
    ids=["server-two-disks", "agent-one-disk"],
)
def test_undo_switches_between_the_old_and_the_new_os(
    lab: Lab, homelab: Homelab, via: str, seed: str, node: str, disks: int
) -> None:
    lab.reset(seed, disks=disks)
    name = f"k3s-vm-{node}"
    old, _, _ = seen(lab, node)
    said = homelab("--via", via).text
    new, kept, settings = seen(lab, node)
    members = voters(lab)
    assert (kept, f"undo {name}" in said) == ({old}, True)

    assert homelab("undo", name, "--yes", "--via", via).exit_code == 0

    assert seen(lab, node) == (old, {new}, settings)
    assert (ready_members(lab), voters(lab)) == (ALL_MEMBERS, members)
    assert homelab("undo", node, "--yes", "--via", via).exit_code == 0
    assert seen(lab, node) == (new, {old}, settings)
    assert (ready_members(lab), voters(lab)) == (ALL_MEMBERS, members)
    assert left_over(lab) == {}
    assert "nothing to do" in homelab("status").out


@pytest.mark.core
def test_undo_brings_back_the_files_of_the_old_os_and_keeps_the_current_k3s_data(lab: Lab, homelab: Homelab) -> None:
    def identity() -> tuple[object, ...]:
        files = f"/etc/ssh/ssh_host_ed25519_key.pub /etc/rancher/node/password {PHOTO}"
        cluster = k3s(lab)
        return lab.shell(PVE3, f"hostname -I; cat {files}"), cluster["nodes"][PVE3]["uid"], cluster["members"]

    lab.reset("healthy")
    old, _, _ = seen(lab)
    lab.shell(PVE3, "echo photos > /opt/photos")
    homelab("--replace", "pve3")
    assert "/opt/photos" not in lab.files(PVE3)
    lab.shell(PVE3, f"mkdir -p {PHOTO.rpartition('/')[0]}; echo newer > {PHOTO}")
    current = identity()

    run = homelab("undo", "pve3", "--yes")

    assert run.exit_code == 0, run.text
    assert ("To switch back again" in run.text, "go back to the previous OS" in run.text) == (True, False), run.text
    assert lab.shell(PVE3, "cat /opt/photos") == "photos\n"
    assert (seen(lab)[0], identity(), ready_members(lab)) == (old, current, ALL_MEMBERS)


@pytest.mark.parametrize("name", ["pve9", PVE3], ids=["unknown", "never-recreated"])
def test_undo_without_an_old_os_reports_that(lab: Lab, homelab: Homelab, name: str) -> None:
    lab.reset("healthy")
    there = lab.snapshot()["vms"]

    run = homelab("undo", name, "--yes")

    assert (run.exit_code, lab.snapshot()["vms"]) == ((2 if name == "pve9" else 3), there)
    assert ("no VM or host is named" if name == "pve9" else "it has no previous OS disk") in run.err


@with_two_disks_and_one
def test_earlier_snapshot_restores_the_old_os_without_data_loss(lab: Lab, homelab: Homelab, disks: int) -> None:
    lab.reset("stopped", disks=disks)
    cannot_move_data(lab)
    lab.shell("pve3", "qm snapshot 102 before")
    old, _, _ = seen(lab)
    homelab(*giving_up("pve3"))
    new, _, _ = seen(lab)
    lab.shell("pve3", "qm stop 102 && qm rollback 102 before")
    assert seen(lab)[:2] == (old, {new})

    assert homelab("undo", PVE3, "--yes").exit_code == 3
    assert seen(lab)[:2] == (old, {new})
    until_not_ready(lab, PVE3)
    lab.shell("pve3", "qm start 102")
    if disks == 2:  # the data of k3s has gone back in time too
        assert "its k3s data is stale" in homelab().err
        lab.wait_until(lambda: PVE3 in ready_members(lab))

    run = homelab()

    assert run.exit_code == 0, run.text
    assert seen(lab)[:2] == (old, {new})
    assert ready_members(lab) == ALL_MEMBERS


@with_sparse_polling
@pytest.mark.parametrize(("via", "seed"), [("api", "stopped"), ("ssh", "healthy")])
def test_new_os_that_does_not_boot_is_rolled_back(lab: Lab, homelab: Homelab, via: str, seed: str) -> None:
    lab.reset(seed)
    lab.shell("pve3", "qm set 102 --net1 virtio,bridge=vmbr0")
    there = seen(lab)
    lab.fault("stuck-first-boot")

    run = homelab("--via", via, "--replace", "pve3", VM_CORES_3="1", VM_MEMORY_3="2048")

    assert "its new OS failed: " in run.text, run.text
    assert seen(lab) == there
    assert vm_on(lab, "pve3")[1]["status"] == "running"
    assert ready_members(lab) == ALL_MEMBERS
    assert left_over(lab) == {}


@over_api_and_ssh
def test_vm_is_unchanged_if_its_host_cannot_start_it_with_either_disk(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    there = seen(lab)
    lab.fault(
        "task-fails", kind="qmstart", node="pve3", text="start failed: QEMU exited with code 1", log="kvm: no memory"
    )

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert "kvm: no memory" in run.err
    assert seen(lab) == there
    assert vm_on(lab, "pve3")[1]["status"] == "stopped"


@with_sparse_polling
@over_api_and_ssh
def test_node_failure_during_the_import_leaves_no_partial_disk(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    old, _, _ = seen(lab)
    lab.fault("slow-imports", seconds=60)
    goes_down = lambda: lab.later(20, lambda: lab.fault("node-down", node="pve3"))  # noqa: E731
    before(lab, lambda arrival: "import-from" in str(arrival.params) + arrival.command_line, goes_down)
    assert homelab("--via", via).exit_code == 3
    lab.clear_faults()
    lab.wait_until(lambda: PVE3 in ready_members(lab), 900)  # its host has started the VM

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert seen(lab)[:2] == (old, set())
    assert tags(lab)[102] == "homelab;homelab-agent"
    assert left_over(lab) == {}


@over_api_and_ssh
def test_vm_that_a_user_starts_just_before_it_gets_its_new_disk_keeps_its_os(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    """Proxmox refuses to exchange the disk of a running VM, and would do it when the VM stops next."""
    lab.reset("stopped")
    there = seen(lab)
    is_import = lambda arrival: "import-from" in str(arrival.params) + arrival.command_line  # noqa: E731
    before(lab, is_import, lambda: lab.shell("pve3", "qm start 102"))

    run = homelab("--via", via)
    lab.shell("pve3", "qm stop 102 && qm start 102")

    assert "cannot rebuild VM k3s-vm-pve3 (vmid=102): " in run.err
    assert seen(lab) == there
    assert left_over(lab) == {}


def test_vm_with_user_additions_is_only_started_and_keeps_them_in_a_requested_rebuild(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("stopped")
    lab.shell("pve3", "qm set 102 --scsi1 vmdata:1 --protection 1")
    there = uuids(lab)

    assert homelab().exit_code == 0
    assert uuids(lab) == there
    assert homelab("--replace", "pve3").exit_code == 0

    config = vm_on(lab, "pve3")[1]["config"]
    assert uuids(lab)[102] != there[102]
    assert ("scsi1" in config, config["protection"]) == (True, "1")
    assert ready_members(lab) == ALL_MEMBERS


def test_killed_undo_is_finished_by_the_next_run_in_both_directions(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    old, _, _ = seen(lab)
    homelab()
    new, _, _ = seen(lab)

    for via, is_started, disks in (("api", False, (old, {new})), ("ssh", True, (new, {old}))):
        with killed("POST", "/nodes/pve3/qemu/102/status/start", after=is_started):
            homelab("undo", PVE3, "--yes", "--via", via)

        run = homelab("--via", via)

        assert run.exit_code == 0, run.text
        assert "was rolled back to its previous OS" in run.out
        assert seen(lab)[:2] == disks
        assert ready_members(lab) == ALL_MEMBERS, run.text
        assert tags(lab)[102] == "homelab;homelab-agent"


@pytest.mark.parametrize("request_cut", ["config", "status/start"], ids=["before-the-swap", "after-the-swap"])
def test_killed_rebuild_can_be_undone_at_once(lab: Lab, homelab: Homelab, request_cut: str) -> None:
    lab.reset("healthy")
    old, _, _ = seen(lab)
    with killed("POST", f"/nodes/pve3/qemu/102/{request_cut}"):
        homelab("--replace", "pve3")

    run = homelab("undo", PVE3, "--yes")

    assert run.exit_code == 0, run.text
    assert seen(lab)[0] == old
    cancelled = f"VM {PVE3} (vmid=102) keeps the OS that it had: the unfinished rebuild was cancelled\n"
    assert cancelled in run.out, run.text
    assert ready_members(lab) == ALL_MEMBERS
    assert left_over(lab) == {}
    assert "nothing to do" in homelab("status").out


def test_status_lists_the_old_disk_and_undo_asks_first_and_fails_after_a_prune(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped")
    old, _, _ = seen(lab)
    homelab()
    new, _, _ = seen(lab)

    status = homelab("status", "--details")

    assert re.search(rf"\({old},\s+10\s+GiB,\s+[\d.]+\s[KMG]iB\s+written\)", status.out), status.out
    assert "Old disks      1, 10 GiB" in status.out
    assert "prune k3s-vm-pve3" in status.out
    (row,) = (row for row in json.loads(homelab("status", "--json").out)["nodes"] if row["node"] == "pve3")
    assert [(one["drive"], one["volume"], one["size"]) for one in row["old_systems"]] == [("unused0", old, "10G")]
    there = uuids(lab)

    declined = homelab.at_terminal("n\n", "undo", PVE3)

    assert re.search(r"will boot from the OS disk that it had until \d+[sm].* ago", declined.text)
    assert "Nothing was changed." in declined.text
    assert homelab("undo", PVE3).exit_code == 2  # no terminal to ask on
    assert uuids(lab) == there

    assert homelab.at_terminal("y\n", "undo", PVE3).exit_code == 0

    assert vm_on(lab, "pve3")[1]["config"]["unused0"] == new
    assert seen(lab)[:2] == (old, {new})
    assert homelab("prune", PVE3, "--allow-data-loss", "--yes").exit_code == 0
    assert new not in homelab("status", "--details").out
    assert homelab("undo", PVE3, "--yes").exit_code == 3


def test_vm_without_k3s_is_rebuilt_and_undone_and_undo_changes_nothing_once_the_other_disk_is_gone(
    lab: Lab, homelab: Homelab
) -> None:
    """Its notes are empty, so they do not record when it got its data disk."""
    lab.reset("stopped")
    never_joined(lab)
    old, _, _ = seen(lab)

    assert homelab(**NO_JOIN).exit_code == 0
    assert seen(lab)[1] == {old}
    new, _, _ = seen(lab)
    run = homelab("undo", PVE3, "--yes", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert seen(lab)[0] == old

    lab.shell("pve3", f"pvesm free {new}")
    there, work = seen(lab), len(work_on(lab))
    refused = homelab("undo", PVE3, "--yes", **NO_JOIN)

    assert refused.exit_code == 3
    assert f"its previous OS disk is missing from its storage ({new})" in refused.err
    assert (seen(lab), len(work_on(lab))) == (there, work)


@with_sparse_polling
def test_notes_that_name_a_foreign_disk_are_not_obeyed(lab: Lab, homelab: Homelab) -> None:
    """Permission to edit a VM's notes must not give access to other disks."""
    lab.reset("stopped")
    foreign = system_disk(vm_on(lab, "pve2")[1])
    begun = {"at": "2025-10-09T08:00:00Z", "drive": "scsi0", "disk": f"{foreign},size=20G", "was_running": False}
    begun |= {"is_new": True, "boot_id": "", "settings": {"hookscript": "local:snippets/x"}, "image": None}
    change(lab, 102, description=f"homelab: rebuilding {json.dumps(begun)}", tags="homelab;homelab-unfinished")
    lab.fault("stuck-boot")

    run = homelab()

    assert run.exit_code == 3, run.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert foreign not in str(config.get("scsi0"))
    assert "hookscript" not in config
