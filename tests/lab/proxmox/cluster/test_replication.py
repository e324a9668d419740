"""Replication jobs copy a VM's disks, and tell disks apart that have the same name."""

import json

NEW_DISK = "qm set 200 --scsi1 local-zfs:1"
DELETE_DISK = "qm set 200 --delete scsi1; qm set 200 --delete unused0"


def read_state(lab):
    (state,) = json.loads(lab.shell("pve2", "pvesh get /nodes/pve2/replication --guest 200 --output-format json"))
    return state


def run_job(lab, after):
    last_try = read_state(lab)["last_try"]
    lab.shell("pve2", f"{after}; pvesr schedule-now 200-0")
    lab.wait_until(lambda: lab.look(lambda world: world.replication_states["200-0"].status["last_try"]) > last_try)
    return read_state(lab)


def test_job_fails_while_a_new_disk_has_the_name_of_an_old_copy(lab):
    lab.shell("pve2", "pvesm set local-zfs --nodes pve1,pve2")
    lab.shell("pve2", "qm create 200 --scsi0 local-zfs:1; pvesr create-local-job 200-0 pve1")
    assert run_job(lab, after=NEW_DISK)["fail_count"] == 0
    assert "vm-200-disk-1" in lab.shell("pve1", "pvesm list local-zfs")

    assert "No common base snapshot" in run_job(lab, after=f"{DELETE_DISK}; {NEW_DISK}")["error"]

    assert run_job(lab, after=DELETE_DISK)["fail_count"] == 0
    assert "vm-200-disk-1" not in lab.shell("pve1", "pvesm list local-zfs")


def test_replica_that_takes_over_waits_for_its_cloud_init_drive_and_its_job_changes_direction(lab):
    lab.shell("pve1", "pvesm set local-zfs --nodes pve1,pve2")
    lab.shell("pve1", "qm create 200 --scsi0 local-zfs:1 --ide2 local-zfs:cloudinit; pvesr create-local-job 200-0 pve2")
    lab.wait_until(lambda: lab.look(lambda world: world.replication_states["200-0"].status["last_sync"]))
    lab.fault("node-down", node="pve1")
    lab.shell("pve2", "mv /etc/pve/nodes/pve1/qemu-server/200.conf /etc/pve/nodes/pve2/qemu-server/")
    moved_at = lab.look(lambda world: world.clock.now())

    state = run_job(lab, after="qm start 200")

    assert lab.look(lambda world: world.vms[200].started_at) >= moved_at + 300
    assert (state["guest"], state["source"], state["target"], state["fail_count"]) == (200, "pve2", "pve1", 1)
