"""On a host that cannot start VMs, an existing VM keeps its OS or is rolled back."""

import re
import shutil
from itertools import product

import pytest

from support.output import cures
from support.scenarios.harness import over_api_and_ssh
from support.scenarios.interruptions import START_TEST_VM, killed, left_over, open_writes
from support.scenarios.world import ALL_MEMBERS, ONLY_PVE3, nodes_with_running_vm, ready_members, uuids

HOUR_S = 3600.0
NO_BUS = "org.freedesktop.DBus.Error.FileNotFound: Failed to connect to socket /run/dbus/system_bus_socket"
CAUSES = {
    "no-bus": {"text": NO_BUS},
    "no-kvm": {"text": "start failed: QEMU exited with code 1", "log": "kvm: CPU model 'host' requires KVM or HVF"},
    "storage-gone": {"text": "storage 'nas' is not online"},
}
"""What the task says, and what QEMU said before it ended."""
NO_START = "cannot start VM k3s-vm-pve3 (vmid=102): "
NEITHER = "; it did not start with a new OS disk either"


def break_host(lab, cause=CAUSES["no-bus"]):
    lab.fault("task-fails", kind="qmstart", node="pve3", **cause)


def vms_and_disks(lab):
    """Return every VM's configuration and the volumes that it references.

    This omits the time of the last rebuild, and how the data disk is mounted, which is read again after a rollback.
    """
    passing = r"\s*homelab: (replaced \S+|data disk mounted by UUID)"
    seen = lab.snapshot()
    for vm in seen["vms"].values():
        vm["config"]["description"] = re.sub(passing, "", vm["config"].get("description", ""))
    named = str(seen["vms"])
    return seen["vms"], {volume for volumes in seen["volumes"].values() for volume in volumes if volume in named}


@pytest.mark.parametrize(("via", "name"), [("api", "no-bus"), ("ssh", "no-kvm"), ("api", "storage-gone")])
def test_stopped_vm_is_rolled_back_until_its_host_can_start_vms_again(lab, homelab, via, name):
    cause = CAUSES[name]
    lab.reset("stopped")
    before, there = vms_and_disks(lab), uuids(lab)
    break_host(lab, cause)

    for more in (NEITHER, ""):
        run = homelab("--via", via)

        assert run.exit_code == 3, run.text
        assert vms_and_disks(lab) == before
        said = f"{NO_START}{cause.get('log', cause['text'])}{more}\n"
        assert run.out.count(said) == run.err.count(said) == 1, run.text

    lab.clear_faults()
    assert homelab("--via", via).exit_code == 0
    assert uuids(lab) == there
    assert ready_members(lab) == ALL_MEMBERS
    assert left_over(lab) == {}


@pytest.mark.core
def test_vm_is_kept_after_a_power_cut_if_its_host_cannot_start_vms(lab, homelab, via):
    lab.reset("power-cut")
    before = uuids(lab)
    break_host(lab)

    runs = [homelab("--via", via) for _ in range(3)]

    assert [run.exit_code for run in runs] == [3, 3, 3]
    assert NO_START + NO_BUS in runs[-1].err
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2"]

    lab.clear_faults()
    assert homelab("--via", via).exit_code == 0
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS


def test_failed_start_does_not_make_a_later_scheduled_run_rebuild_the_vm(lab, homelab, shared_clock, via):
    lab.reset("stopped")
    before = uuids(lab)
    break_host(lab)
    for _ in range(3):
        assert homelab("--cron", "--via", via, BACKUP_DIR="off").exit_code == 3
        shared_clock.advance(HOUR_S)
    lab.clear_faults()

    run = homelab("--cron", "--via", via, BACKUP_DIR="off")

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS


def test_running_vm_keeps_running_despite_a_rebuild_request(lab, homelab, via):
    lab.reset("healthy")
    before = vms_and_disks(lab)
    break_host(lab)

    run = homelab("--replace", "pve3", "--via", via)

    assert run.exit_code == 3, run.text
    assert f"error: cannot rebuild VM k3s-vm-pve3 (vmid=102): pve3 cannot start VMs: {NO_BUS}" in run.err
    assert vms_and_disks(lab) == before


def test_paused_vm_is_resumed(lab, homelab, via):
    lab.reset("paused")
    before = uuids(lab)
    break_host(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS


@over_api_and_ssh
def test_failed_start_is_reported_with_the_qemu_error(lab, homelab, via):
    lab.reset("stopped")
    break_host(lab, {"text": "start failed: QEMU exited with code 1", "log": "kvm: -device nonsense: not found"})

    run = homelab("--via", via, STOPPED_VM="start")

    assert run.exit_code == 3, run.text
    assert "cannot start VM k3s-vm-pve3 (vmid=102): kvm: -device nonsense: not found\n" in run.err
    assert "journalctl" not in run.err


@pytest.mark.parametrize(("via", "moment"), [("ssh", "resize"), ("api", "status/start")])
def test_vm_that_a_killed_run_left_with_a_new_disk_has_its_old_one_back(lab, homelab, via, moment):
    lab.reset("stopped")
    before, there = vms_and_disks(lab), uuids(lab)
    with killed("(PUT|POST)", f"/nodes/pve3/qemu/102/{moment}"):
        homelab("--via", via)
    assert uuids(lab) != there
    break_host(lab)

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert f"{NO_START}{NO_BUS}{NEITHER}" in run.err
    assert vms_and_disks(lab) == before
    lab.clear_faults()
    assert homelab("--via", via).exit_code == 0
    assert uuids(lab) == there
    assert ready_members(lab) == ALL_MEMBERS


@over_api_and_ssh
@pytest.mark.parametrize(
    "trouble",
    [
        {"do": "error", "status": 403, "text": "403 Permission check failed (/vms/103, VM.Allocate)"},
        {"do": "task-error", "text": "unable to create VM 103 - read-only file system"},
    ],
    ids=["no-privilege", "not-made"],
)
def test_paused_vm_is_resumed_when_the_host_start_check_is_inconclusive(lab, homelab, via, trouble):
    lab.reset("paused")
    before = uuids(lab)
    where = {"method": "POST", "path": "/nodes/pve3/qemu"} if via == "api" else {"command": "qm create"}
    lab.fault("on", node="pve3", **where, **trouble)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert "could not test whether pve3 can start VMs" in run.out
    assert cures(run.err)
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS


def test_start_that_times_out_is_inconclusive(lab, homelab):
    lab.reset("paused")
    before = uuids(lab)
    lab.fault("on", do="task-never-ends", method="POST", path="/nodes/pve3/qemu/103/status/start")

    run = homelab("--via", "api")

    assert run.exit_code == 0, run.text
    assert "could not test whether pve3 can start VMs" in run.out
    assert before.items() <= uuids(lab).items()


STEPS_OF_THE_TEST = {
    "create": ("POST", "/nodes/pve3/qemu"),
    "start": ("POST", "/nodes/pve3/qemu/101/status/start"),
    "stop": ("POST", "/nodes/pve3/qemu/101/status/stop"),
    "delete": ("DELETE", "/nodes/pve3/qemu/101"),
}


@pytest.mark.parametrize(
    ("via", "moment", "step"),
    [
        *product(["api"], ["before", "after"], STEPS_OF_THE_TEST),
        ("ssh", "after", "create"),
        ("ssh", "after", "start"),
    ],
)
def test_probe_vm_of_a_killed_run_is_removed_by_the_next_run_on_any_machine(lab, homelab, via, moment, step):
    lab.reset("healthy", without="pve1+pve2")
    before = uuids(lab)
    with killed(*STEPS_OF_THE_TEST[step], after=moment == "after", of_test_vm=True):
        homelab("--replace", "pve3", "--via", via, **ONLY_PVE3)
    lab.shell("pve3", "sleep 60")
    assert before.items() <= uuids(lab).items()
    shutil.rmtree(homelab.home / "state")
    lab.shell("pve1", "pvesh delete /pools/homelab-run")

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert left_over(lab) == {}
    assert open_writes(homelab) == 0


def test_user_vm_with_the_name_of_the_probe_vm_is_kept(lab, homelab):
    lab.reset("healthy")
    lab.shell("pve3", f"qm create 200 --name {START_TEST_VM} --scsi0 vmdata:1 --tags homelab-unfinished")
    lab.shell("pve3", f"qm create 201 --name {START_TEST_VM}")

    assert homelab().exit_code == 0

    assert {200, 201} <= uuids(lab).keys()
