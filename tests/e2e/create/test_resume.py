"""The next run finishes or undoes an interrupted creation."""

from __future__ import annotations

import re

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, Run, over_api_and_ssh
from support.scenarios.interruptions import killed, left_over, open_writes, tags
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NO_JOIN, ONLY_PVE3, before, change, nodes_with_running_vm, vm_on


@over_api_and_ssh
@pytest.mark.parametrize(
    ("method", "path", "after"),
    [
        ("POST", "/nodes/pve3/qemu", False),
        ("POST", "/nodes/pve3/qemu", True),
        ("PUT", "/nodes/pve3/qemu/[0-9]+/resize", True),
        ("PUT", "/nodes/pve3/qemu/[0-9]+/config", False),
        ("POST", "/nodes/pve3/qemu/[0-9]+/status/start", False),
        ("POST", "/nodes/pve3/qemu/[0-9]+/status/start", True),
    ],
    ids=["before-create", "create", "resize", "before-config", "before-start", "start"],
)
def test_creation_that_was_killed_is_finished_by_the_next_run(
    lab: Lab, homelab: Homelab, via: str, method: str, path: str, after: bool
) -> None:
    with killed(method, path, after=after):
        homelab("--via", via, **ONLY_PVE3, **NO_JOIN)
    assert nodes_with_running_vm(lab) in ([], ["pve3"])

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert tags(lab) == {100: "homelab"}
    assert left_over(lab) == {}
    assert open_writes(homelab) == 0


@pytest.mark.parametrize("task", ["qmcreate", "qmstart", "download"])
def test_task_still_running_from_a_killed_run_is_awaited(lab: Lab, homelab: Homelab, task: str) -> None:
    with killed("GET", f"/nodes/pve3/tasks/[^/]*:{task}:[^/]*/status"):
        homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)

    run = homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "pve3: waiting for " in run.steps
    assert tags(lab) == {100: "homelab"}
    assert left_over(lab) == {}
    assert open_writes(homelab) == 0


def test_creation_that_failed_after_its_run_was_killed_is_restarted(lab: Lab, homelab: Homelab) -> None:
    lab.fault("task-fails", kind="qmcreate", node="pve3")
    with killed("GET", "/nodes/pve3/tasks/[^/]*:qmcreate:[^/]*/status"):
        homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)
    lab.wait_until(lambda: not lab.snapshot()["vms"])
    lab.clear_faults()

    assert homelab("--via", "api", **ONLY_PVE3, **NO_JOIN).exit_code == 0

    assert tags(lab) == {100: "homelab"}
    assert open_writes(homelab) == 0


def test_unfinished_work_on_a_disabled_node_is_left_alone(lab: Lab, homelab: Homelab) -> None:
    with killed("POST", "/nodes/pve3/qemu/[0-9]+/status/start"):
        homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)
    lab.shell("pve1", "pvesh delete /pools/homelab-run")
    there = lab.snapshot()

    homelab("--via", "api", **{**ONLY_PVE3, "NODE_ENABLED_3": "0"}, **NO_JOIN)

    assert lab.snapshot() == there
    assert open_writes(homelab) == 1


def test_unfinished_work_is_found_after_every_configured_address_has_changed(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    first, second, _ = lab.env["PVE_IPS"].split(", ")
    with killed("POST", "/nodes/pve3/qemu/[0-9]+/status/start"):
        homelab("--via", via, PVE_IPS=first, **ONLY_PVE3, **NO_JOIN)

    run = homelab("--via", via, PVE_IPS=second, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert open_writes(homelab) == 0
    assert len(list(homelab.home.glob("state/homelab/*/cluster.json"))) == 1


def test_state_of_another_cluster_with_the_same_node_names_is_left_alone(lab: Lab, homelab: Homelab) -> None:
    with killed("POST", "/nodes/pve3/qemu"):
        homelab(**ONLY_PVE3, **NO_JOIN)
    lab.shell("pve1", "pvesh delete /pools/homelab-run")
    (known,) = homelab.home.glob("state/homelab/*/cluster.json")
    known.write_text(re.sub('"(identity|ca_key)": "[^"]+"', r'"\1": "00:11"', known.read_text()))
    theirs = (known.parent / "journal.jsonl").read_text()

    assert homelab(**ONLY_PVE3, **NO_JOIN).exit_code == 0

    assert (known.parent / "journal.jsonl").read_text() == theirs
    assert len(list(homelab.home.glob("state/homelab/*/cluster.json"))) == 2


def test_unidentifiable_cluster_is_matched_by_its_node_names(lab: Lab, homelab: Homelab) -> None:
    lab.fault("on", do="error", method="GET", path="/nodes/*/certificates/info")

    assert homelab("--via", "api", **ONLY_PVE3, **NO_JOIN).exit_code == 0

    (known,) = homelab.home.glob("state/homelab/*/cluster.json")
    assert '"identity": ""' in known.read_text()


WITHOUT_PVE3: dict[str, str | None] = {"NODE_3": None, "STORAGE_3": None, "IMG_STORAGE_3": None}


def test_unfinished_work_on_an_unconfigured_node_is_reported_until_it_is_resolved(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("healthy", without="pve3")
    with killed("POST", "/nodes/pve3/qemu/[0-9]+/status/start"):
        homelab("--via", via, **ONLY_PVE3, **NO_JOIN)
    assert homelab("--via", via, **WITHOUT_PVE3, **NO_JOIN).exit_code == 0
    written = len(lab.writes)

    run = homelab("--via", via, **WITHOUT_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "start of VM 102, and the host is no longer in .env. " in run.err
    assert "To finish the VM, set NODE_n=pve3 and run homelab again." in run.err
    assert lab.writes[written:] == []
    assert open_writes(homelab) == 1
    lab.shell("pve3", "qm destroy 102")
    assert "an earlier run" not in homelab("-v", "--via", via, **WITHOUT_PVE3, **NO_JOIN).err
    assert open_writes(homelab) == 0


def cut_off_creation(lab: Lab, homelab: Homelab, via: str, **settings: str | None) -> Run:
    """The third node loses power while it copies the image into the disk of its VM, and comes back."""
    lab.fault("slow-tasks", kind="qmcreate", seconds=5)
    lab.fault(
        "on", do="power-loss", method="POST", path="/nodes/pve3/qemu", command="qm create", node="pve3", seconds=9
    )
    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN, **settings)
    lab.clear_faults()
    assert lab.snapshot()["vms"][100]["config"].keys() - {"meta"} == {"lock"}
    assert left_over(lab) != {}
    return run


@over_api_and_ssh
@with_sparse_polling
def test_creation_that_a_power_cut_stopped_is_planned_as_new_then_cleared_and_created_again(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.fault("hosts-upgraded", to="9.3" if via == "api" else "9.2")  # only 9.3 writes a `meta` line beside the lock
    first = cut_off_creation(lab, homelab, via)
    assert first.exit_code == 1, first.text
    there = lab.snapshot()
    assert "create" in homelab("--via", via, "--dry-run", **ONLY_PVE3, **NO_JOIN).out
    assert lab.snapshot() == there

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "pve3: removing VM 100, which an interrupted run left half created" in run.err
    assert tags(lab) == {100: "homelab"}
    assert left_over(lab) == {}
    assert open_writes(homelab) == 0


@with_sparse_polling
def test_disk_that_existed_before_the_creation_stays(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.shell("pve3", "pvesm alloc vmdata 100 vm-100-disk-7.raw 1M")
    cut_off_creation(lab, homelab, via, VMID_3="100")

    run = homelab("--via", via, VMID_3="100", **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert left_over(lab) == {"pve3/vmdata": ["vmdata:100/vm-100-disk-7.raw"]}


@with_sparse_polling
def test_no_disk_is_removed_without_a_record_of_the_earlier_disks(lab: Lab, homelab: Homelab) -> None:
    cut_off_creation(lab, homelab, "api")
    (journal,) = homelab.home.glob("state/homelab/*/journal.jsonl")
    journal.write_text("\n".join(line for line in journal.read_text().splitlines() if '"creating"' not in line))
    there = left_over(lab)

    assert homelab("--via", "api", **ONLY_PVE3, **NO_JOIN).exit_code == 0

    assert left_over(lab) == there
    assert tags(lab) == {101: "homelab"}


@with_sparse_polling
def test_nothing_is_cleaned_up_while_a_run_from_another_machine_is_active(lab: Lab, homelab: Homelab, via: str) -> None:
    cut_off_creation(lab, homelab, via)
    until = "homelab: run of elsewhere until 2199-01-01T00:00:00Z"
    lab.shell("pve1", f"pvesh create /pools --poolid homelab-run --comment '{until}'")

    assert homelab("--via", via, **ONLY_PVE3, **NO_JOIN).exit_code == 4

    assert lab.snapshot()["vms"][100]["config"] == {"lock": "create"}


@with_sparse_polling
def test_creation_that_a_power_cut_stopped_is_reported_where_only_the_api_answers(lab: Lab, homelab: Homelab) -> None:
    cut_off_creation(lab, homelab, "api")
    lab.fault("ssh-refused", node="pve3")

    for arguments in (["--dry-run"], []):
        run = homelab("--via", "api", *arguments, **ONLY_PVE3, **NO_JOIN)

        assert run.exit_code == 1, run.text
        assert "pve3: VM 100 is only half created: an interrupted run left it locked" in run.err
        told = re.search(r"run on pve3:\n +(.* && qm destroy 100)\n +Or set up SSH access to pve3", run.err)
        assert told
        assert lab.snapshot()["vms"][100]["config"] == {"lock": "create"}
        assert list(lab.snapshot()["vms"]) == [100]

    lab.clear_faults()
    assert homelab("--via", "api", **ONLY_PVE3, **NO_JOIN).exit_code == 0
    assert tags(lab) == {100: "homelab"}
    lab.shell("pve3", f"qm stop 100; {told[1]} || echo refused")
    assert tags(lab) == {100: "homelab"}, "the command is for the half-created VM alone"


@with_sparse_polling
def test_half_created_vm_is_deleted_by_the_command_that_is_shown(lab: Lab, homelab: Homelab) -> None:
    cut_off_creation(lab, homelab, "api")
    lab.fault("ssh-refused", node="pve3")
    told = re.search(r"on pve3:\n +(.* && qm destroy 100)\n", homelab("--via", "api", **ONLY_PVE3, **NO_JOIN).err)
    assert told

    lab.shell("pve3", told[1])

    assert lab.snapshot()["vms"] == {}


def test_lock_of_a_foreign_creation_is_left_alone(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.shell("pve3", "qm create 100 --name theirs && qm set 100 --lock create")

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert lab.snapshot()["vms"][100]["config"]["lock"] == "create"


def test_unfinished_vm_with_the_lock_of_its_creation_is_unlocked(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("half-built")
    vmid, _ = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --lock create")

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert tags(lab)[vmid] == "homelab"
    assert "lock" not in lab.snapshot()["vms"][vmid]["config"]


def test_lock_that_another_user_has_put_on_an_unfinished_vm_meanwhile_stays(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("half-built")
    vmid, _ = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --lock create")
    before(lab, "GET /nodes/pve3/storage/vmdata/content", lambda: change(lab, vmid, skiplock="1", lock="backup"))

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert (
        f"cannot finish creating VM k3s-vm-pve3 (vmid={vmid}): it is locked (create), and cannot be unlocked: "
        in run.err
    )
    assert "it has changed since it was checked" in run.err
    assert lab.snapshot()["vms"][vmid]["config"]["lock"] == "backup"


def test_unfinished_vm_cannot_be_unlocked_by_the_api_alone(lab: Lab, homelab: Homelab) -> None:
    lab.reset("half-built")
    vmid, _ = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --lock create")
    lab.fault("ssh-refused", node="pve3")

    run = homelab("--via", "api", **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert (
        f"cannot finish creating VM k3s-vm-pve3 (vmid={vmid}): it is locked (create), and cannot be unlocked: SSH to "
        in run.err
    )
    assert f"qm unlock {vmid}" in run.err


@over_api_and_ssh
@pytest.mark.parametrize("kind", ["qmcreate", "resize", "qmstart"])
def test_creation_that_fails_leaves_no_vm_and_no_disk(lab: Lab, homelab: Homelab, via: str, kind: str) -> None:
    lab.fault("task-fails", kind=kind, node="pve3")

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert tags(lab) == {}
    assert left_over(lab) == {}
    assert open_writes(homelab) == 0


def test_creation_that_fails_stops_neither_that_on_another_node_nor_the_next_run(lab: Lab, homelab: Homelab) -> None:
    lab.fault("task-fails", kind="qmstart", node="pve3")

    run = homelab(NODE_ENABLED_1="0", **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert (nodes_with_running_vm(lab), tags(lab), left_over(lab)) == (["pve2"], {100: "homelab"}, {})
    lab.clear_faults()
    assert homelab(NODE_ENABLED_1="0", **NO_JOIN).exit_code == 0
    assert sorted(tags(lab)) == [100, 101]


@with_sparse_polling
def test_failed_creation_that_cannot_be_cleaned_up_blocks_a_new_one(lab: Lab, homelab: Homelab, via: str) -> None:
    cut_off_creation(lab, homelab, via)
    lab.fault("on", do="error", command="qm unlock")

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert "creation of VM 100 that an earlier run started is not finished yet" in run.err
    assert "left it locked (create), and it could not be removed" in run.err
    assert list(lab.snapshot()["vms"]) == [100]


@pytest.mark.parametrize(
    ("wire", "kind"),
    [("api", {"method": "DELETE", "path": "/nodes/pve3/storage/**"}), ("ssh", {"command": "pvesm free"})],
)
@with_sparse_polling
def test_disk_of_a_creation_that_cannot_be_removed_is_named(
    lab: Lab, homelab: Homelab, wire: str, kind: dict[str, str]
) -> None:
    cut_off_creation(lab, homelab, wire)
    lab.fault("on", do="error", **kind)

    run = homelab("--via", wire, **ONLY_PVE3, **NO_JOIN)

    assert "warning: pve3: volumes of VMID 100 may remain on vmdata" in run.err
    assert "pvesm list vmdata --vmid 100" in run.err
    assert list(tags(lab)) == [101], run.text


@over_api_and_ssh
def test_vm_that_failed_and_cannot_be_removed_is_left_for_the_next_run(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.fault("task-fails", kind="qmstart", node="pve3")
    lab.fault("on", do="error", method="DELETE", path="/nodes/pve3/qemu/*", command="qm destroy")

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert "warning: VM k3s-vm-pve3 (vmid=100) is left unfinished for the next run" in run.err
    lab.clear_faults()
    assert homelab("--via", via, **ONLY_PVE3, **NO_JOIN).exit_code == 0
    assert tags(lab) == {100: "homelab"}


def test_unfinished_work_on_an_unavailable_node_is_completed_later(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy", without="pve3")
    with killed("POST", "/nodes/pve3/qemu/[0-9]+/status/start"):
        homelab("--via", via, **NO_JOIN)
    lab.fault("node-down", node="pve3")

    away = homelab("--via", via, **NO_JOIN)

    assert away.exit_code == 3, away.text
    assert "of VM 102 that an earlier run started is not finished yet" in away.err
    assert open_writes(homelab) == 1
    lab.clear_faults()
    assert homelab("--via", via, **NO_JOIN).exit_code == 0
    assert open_writes(homelab) == 0
