"""A VM's storage is gone for a while, or while the VM runs. `crash/test_losses.py` follows the ways back."""

import re

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_disk import AGENT, PHOTO, SERVER, with_photo
from support.scenarios.pasting import list_commands, paste
from support.scenarios.world import all_ready, vm_on

pytestmark = with_sparse_polling

NAS = "pvesm add nfs nas --server nas --export /vms --content images"
SSD = "pvesm add dir ssd --path /mnt/ssd --content images"
NAS_ADVICE = [
    "Check the server that provides storage nas, and its network.",
    "If that storage is gone for good, remove it under Datacenter > Storage, and look again.",
]


@pytest.fixture
def home(lab, quick_start):
    lab.reset("self-founded", servers=1)
    return quick_start(None)


def move_disks(lab, host, storage, slots=("scsi0", "scsi20")):
    vmid, _ = vm_on(lab, host)
    lab.shell(host, "; ".join(f"qm disk move {vmid} {slot} {storage} --delete 1" for slot in slots))


def read_alerts(home):
    return " ".join(message.text for message in home.taken())


def list_advice(status):
    """Return all hints above the table."""
    return re.findall(r"(?m)^ +(.+)", status.partition("\nHOST ")[0])


def list_named_commands(text):
    """Return each command of homelab that the text names, also inside a sentence."""
    return re.findall(r"\bhomelab\s+([\w-]+)", text)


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
    assert read_alerts(home).splitlines() == [
        f"Cannot start {SERVER}.",
        "It has disks (scsi0, scsi20) on storage nas, which is unavailable.",
        NAS_ADVICE[0],
        "For details, run: homelab status",
    ]
    assert f"{SERVER} cannot start: it has disks (scsi0, scsi20) on storage nas, which is unavailable.\n" in status
    assert (list_advice(status), list_named_commands(status)) == (NAS_ADVICE, [])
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
    run = home.laptop(typed="y\n").text
    for text, advised in ((read_alerts(home), "status"), (status, "recover"), (run, "recover")):
        assert "on storage ssd, which no longer exists" in " ".join(text.split())
        assert list_named_commands(text) == [advised]
        assert "cannot rebuild" not in text
    assert re.findall(r"(?m)^error: ([^:]+)", run) == [f"{SERVER} cannot be checked"]
    assert "?" not in run, "the run has asked a question"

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

    assert (list_advice(status), list_commands(status)) == (NAS_ADVICE, [])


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
