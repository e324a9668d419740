"""A VM that Proxmox has paused because its storage is full."""

import re

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import ALL_MEMBERS, all_ready, ready_members, system_disk, uuids, vm_on


def test_vm_that_could_not_write_to_its_disk_resumes_with_the_suggested_command(lab, homelab, via):
    lab.reset("unknown", state="io-error")
    lab.fault("storage-full", node="pve3", storage="vmdata")
    before = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    command = re.search(r"Free up space on vmdata .* on pve3:\n +(.*)", run.err)
    assert command, run.text
    assert "delete_vm.py" not in run.text
    assert uuids(lab) == before

    lab.clear_faults()
    lab.shell("pve3", command[1])
    assert homelab("--via", via).exit_code == 0
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS


@with_sparse_polling
def test_schedule_resumes_all_servers_once_their_storages_have_room(lab, homelab, shared_clock):
    def run_after(minutes):
        shared_clock.advance(60 * minutes)
        return homelab("--cron", "--every", "2", BACKUP_DIR="off")

    lab.reset("self-founded")
    before = lab.snapshot()["vms"]
    for host in ("pve1", "pve2"):
        lab.fault("storage-full", node=host, storage=lab.spec.node(host).disk_storage)
        lab.fault("vm-state", vmid=vm_on(lab, host)[0], state="io-error")

    run_after(0)  # a new failure is not reported at once
    while_full = run_after(10)
    assert "The schedule then resumes the VM." in while_full.err
    assert not [write for write in lab.writes if "resume" in write.what]

    lab.clear_faults()
    status = homelab("status")
    assert "Its storage has free space now." in status.out
    assert "Free up space" not in status.text

    with_room = run_after(2)
    assert (with_room.exit_code, all_ready(lab)) == (0, True), with_room.text
    assert "k3s-vm-pve1 was resumed" in with_room.out
    assert [system_disk(vm) for vm in lab.snapshot()["vms"].values()] == [system_disk(vm) for vm in before.values()]
