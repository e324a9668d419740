"""Changes that users make after an interrupted run are not mistaken for leftovers."""

from __future__ import annotations

from shlex import quote

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.half_replaced import begin_to_replace
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed, open_writes, tags
from support.scenarios.world import NAME, NO_JOIN, ONLY_PVE3, before, k3s, ready_members, twin, uuid_of, uuids, vm_on


def test_disk_and_backup_of_a_vmid_whose_creation_was_never_carried_out_stay(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    with killed("POST", "/nodes/pve3/qemu"):
        homelab("--via", via, **ONLY_PVE3, **NO_JOIN)
    assert open_writes(homelab) == 1
    backup = "/var/lib/vz/dump/vzdump-qemu-100-2026_01_01-00_00_00.vma.zst"
    lab.shell("pve3", f"pvesm alloc vmdata 100 vm-100-disk-7.raw 4G; mkdir -p /var/lib/vz/dump; echo x > {backup}")

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "vmdata:100/vm-100-disk-7.raw" in lab.shell("pve3", "pvesm list vmdata")
    assert lab.shell("pve3", f"cat {backup}") == "x\n"
    assert tags(lab) == {101: "homelab"}
    assert open_writes(homelab) == 0


def test_vm_that_a_user_is_restoring_under_the_vmid_of_a_cut_off_creation_stays(lab: Lab, homelab: Homelab) -> None:
    with killed("POST", "/nodes/pve3/qemu"):
        homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)
    lab.shell("pve3", "qm create 100 --memory 512 && qm set 100 --lock create")

    run = homelab("--via", "api", **ONLY_PVE3, **NO_JOIN)

    assert 100 in lab.snapshot()["vms"], run.text
    assert lab.snapshot()["vms"][100]["config"]["lock"] == "create"


def test_vm_that_a_user_restored_after_it_was_deleted_follows_the_rules_again(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped", disks=1)
    vmid, vm = vm_on(lab, "pve3")
    begin_to_replace(lab, homelab, vmid)
    create_like(lab, vmid, vm["config"])
    restored = uuids(lab)

    run = homelab("--cron")

    assert uuids(lab) == restored, run.text
    assert "an earlier run had started to rebuild it" not in run.text


def test_never_started_vm_is_not_recreated_while_another_creation_may_take_its_name(lab: Lab, homelab: Homelab) -> None:
    lab.reset("half-built")
    there = uuids(lab)
    lab.fault("task-runs", node="pve3", kind="qmrestore", vmid=900)

    run = homelab(**NO_JOIN)

    assert run.exit_code == 3, run.text
    assert "another VM is being created on this host" in run.err
    assert uuids(lab) == there


def test_restore_in_progress_on_another_node_may_be_the_missing_vm(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", without="pve3")
    lab.shell("pve1", "qm create 900 && qm set 900 --lock create")
    lab.fault("task-runs", node="pve1", kind="qmrestore", vmid=900)
    there = uuids(lab)

    run = homelab()

    assert run.exit_code == 3, run.text
    assert "a VM is being created on pve1: the task qmrestore is running for VM 900, which may be" in run.err
    assert uuids(lab) == there


def test_vm_that_never_ran_is_not_created_again_when_another_takes_its_name(lab: Lab, homelab: Homelab) -> None:
    lab.reset("half-built")
    _, old = vm_on(lab, "pve3")
    before(lab, "POST /nodes/pve3/storage/local/download-url", lambda: twin(lab, 900, "pve1", NAME))

    run = homelab("--via", "api", **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert "VM 900 now has that name" in run.err
    assert vm_on(lab, "pve3")[1]["config"] == old["config"]


def test_disks_of_a_vm_that_reuses_the_vmid_are_not_reported_as_leftovers(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped", disks=1)
    begin_to_replace(lab, homelab, 102)
    lab.shell("pve3", "qm create 102 --name theirs --scsi0 vmdata:4")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert "pvesm free" not in run.text
    assert lab.snapshot()["vms"][102]["config"]["name"] == "theirs"


def test_failed_recreation_of_a_never_started_vm_is_finished_by_the_next_run(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("half-built")
    before(lab, "DELETE /nodes/pve3/qemu/102", lambda: lab.fault("task-fails", kind="qmcreate", node="pve3"))

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert "deleting VM k3s-vm-pve3 (vmid=102), which has never run" in run.err
    assert 102 not in lab.snapshot()["vms"]
    lab.clear_faults()
    assert homelab("--via", via, **NO_JOIN).exit_code == 0
    assert vm_on(lab, "pve3")[0] == 102


def test_temporary_file_of_a_user_stays(lab: Lab, homelab: Homelab) -> None:
    with killed("POST", "/nodes/pve3/qemu"):
        homelab("--via", "ssh", **ONLY_PVE3, **NO_JOIN)
    lab.shell("pve3", "echo x > /tmp/homelab.backup.tar")

    assert homelab("--via", "ssh", **ONLY_PVE3, **NO_JOIN).exit_code == 0
    assert lab.shell("pve3", "ls -A /tmp") == "homelab.backup.tar\n"


def test_vm_that_was_restored_after_its_deletion_had_failed_is_started(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped", disks=1)
    vmid, vm = vm_on(lab, "pve3")
    begin_to_replace(lab, homelab, vmid, is_deleted=False)
    lab.shell("pve3", f"qm destroy {vmid}")
    create_like(lab, vmid, vm["config"])
    restored = uuids(lab)

    run = homelab("--cron")

    assert uuids(lab) == restored, run.text
    assert vm_on(lab, "pve3")[1]["status"] == "running"


def test_original_of_a_vm_that_was_restored_elsewhere_stays_off_and_its_running_copy_a_member(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    vmid, vm = vm_on(lab, "pve3")
    lab.move_vm(vmid, "pve2")
    lab.shell("pve2", f"qm set {vmid} --name restored-copy")
    create_like(lab, 150, vm["config"])
    shared_clock.sleep(300)
    there = uuids(lab)

    run = homelab("--node", "pve3")

    assert run.exit_code == 3, run.text
    assert "a copy of it is running elsewhere" in run.text
    assert uuids(lab) == there
    assert lab.snapshot()["vms"][150]["status"] == "stopped"
    assert NAME in ready_members(lab)
    assert k3s(lab)["nodes"][NAME]["uuid"] == uuid_of(vm)


def create_like(lab: Lab, vmid: int, config: dict[str, str]) -> None:
    """Create a user's VM with this configuration on the third node, as a restore would, without starting it."""
    notes = f"--description {quote(config['description'])}" if "description" in config else ""
    lab.shell(
        "pve3",
        f"qm create {vmid} --name {NAME} --smbios1 '{config['smbios1']}' --tags '{config['tags']}' {notes} "
        f"--scsi0 vmdata:4 --boot order=scsi0 --memory 2048 --net0 '{config['net0']}'",
    )
