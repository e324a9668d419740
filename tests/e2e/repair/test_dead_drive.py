"""A VM's storage is gone for a while, or while the VM runs. `crash/test_losses.py` follows the ways back."""

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_disk import AGENT, PHOTO, SERVER, with_photo
from support.scenarios.pasting import list_commands, paste
from support.scenarios.world import all_ready, vm_on

pytestmark = with_sparse_polling

NAS = "pvesm add nfs nas --server nas --export /vms --content images"
SSD = "pvesm add dir ssd --path /mnt/ssd --content images"


@pytest.fixture
def home(lab, quick_start):
    lab.reset("self-founded", servers=1)
    return quick_start(None)


def move_disks(lab, host, storage, slots=("scsi0", "scsi20")):
    vmid, _ = vm_on(lab, host)
    lab.shell(host, "; ".join(f"qm disk move {vmid} {slot} {storage} --delete 1" for slot in slots))


def read_alerts(home):
    return " ".join(message.text for message in home.taken())


def test_vm_on_a_nas_that_comes_up_late_is_started_and_no_recovery_is_offered(lab, home):
    lab.shell("pve1", NAS)
    move_disks(lab, "pve1", "nas")
    home.tick()
    home.taken()
    old_os = home.os_of("pve1")
    home.crash("pve1")
    lab.fault("storage-offline", storage="nas")
    home.tick(12, every=6)

    status = home.laptop("status").out
    for text in (read_alerts(home), status):
        assert "on storage nas, which is unavailable" in text
        assert not [word for word in ("recover", "restore", "rebuild", "power cut") if word in text], text
    assert list_commands(status) == []

    lab.clear_faults()
    home.tick(6, every=6)
    assert (home.os_of("pve1"), all_ready(lab)) == (old_os, True)


def test_vm_whose_os_disk_was_on_a_dead_drive_keeps_its_volumes_and_its_next_os_is_repaired(lab, home):
    lab.shell("pve3", SSD)
    move_disks(lab, "pve3", "ssd", ["scsi0"])
    with_photo(lab, AGENT)
    lab.fault("drive-dies", node="pve3", storage="ssd")
    home.tick(6, every=6)
    assert "Bring storage ssd back on pve3" in home.laptop("plan").err
    assert "Bring storage ssd back on pve3" in home.laptop("rebuild", AGENT, "--yes").err

    paste(home, list_commands(home.laptop("status").out))

    assert "ssd:102/vm-102-disk-0" in str(vm_on(lab, "pve3")[1]["config"]), "the lost disk is only detached"
    home.clock.advance(86_400)
    home.tick()
    new_os = home.os_of("pve3")
    home.break_os("pve3")
    home.tick(120, every=15, until=lambda: home.os_of("pve3") != new_os)
    assert (lab.shell(AGENT, f"cat {PHOTO}"), all_ready(lab)) == ("mine\n", True)


def test_server_that_hangs_without_its_storage_is_restored_from_the_backup_of_the_schedule(lab, home):
    lab.shell("pve1", SSD)
    move_disks(lab, "pve1", "ssd")
    home.tick()
    lab.shell(SERVER, "k3s kubectl label node k3s-vm-pve3 disk=fast")
    home.tick(1440, every=1440)
    home.taken()
    lab.lasting_fault("blocked-qemu", machine=SERVER)
    lab.shell("pve1", "pvesm remove ssd")
    home.tick(20, every=10)

    status = home.laptop("status").out
    for text in (read_alerts(home), status, home.laptop(typed="y\n").text):
        assert "on storage ssd, which no longer exists" in " ".join(text.split())
        assert not [
            word
            for word in ("homelab restart", "homelab rebuild", "cannot rebuild", f"Restart {SERVER}?")
            if word in text
        ], text

    paste(home, list_commands(status))
    assert (vm_on(lab, "pve1")[0], all_ready(lab)) == (100, True)
    assert '"fast"' in lab.shell(SERVER, "k3s kubectl get node k3s-vm-pve3 -o json")


def test_vm_that_was_paused_by_the_loss_of_its_storage_is_not_told_to_free_space(lab, homelab):
    lab.reset("healthy")
    lab.shell("pve3", NAS)
    move_disks(lab, "pve3", "nas")
    lab.fault("vm-state", vmid=102, state="io-error")
    lab.fault("storage-offline", storage="nas")

    status = homelab("status").out

    assert "Check the server that provides storage nas" in status
    assert "qm resume" not in status


def test_drive_that_dies_under_a_running_vm_is_named_and_so_are_its_disks_when_it_returns(lab, home):
    lab.shell("pve3", SSD)
    move_disks(lab, "pve3", "ssd")
    home.must()
    home.tick()
    home.taken()
    lab.shell(AGENT, "systemctl stop k3s-agent")
    lab.fault("drive-dies", node="pve3", storage="ssd", running=1)
    home.tick(20, every=10)

    status = home.laptop("status").out
    for text in (read_alerts(home), status):
        assert "on storage ssd, which is unavailable" in " ".join(text.split())

    paste(home, list_commands(status))
    assert all_ready(lab)

    lab.clear_faults()
    assert f"storage ssd has disks with the VMID of {AGENT}" in home.laptop("status").text
