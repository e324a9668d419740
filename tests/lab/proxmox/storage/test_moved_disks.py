"""Disks keep their contents when they are renamed or moved."""

import pytest

from lab.lab_clients import api, ended
from pvelab.admin import SeedFailed

VM = "k3s-vm-pve3"
SSD = "pvesm add dir ssd --path /mnt/ssd --content images"


@pytest.fixture
def home(lab):
    lab.reset("healthy")
    lab.shell(VM, "echo mine > /root/note")
    return lab


def disks(lab, vmid=102):
    config = lab.snapshot()["vms"][vmid]["config"]
    return {
        key: text.partition(",")[0]
        for key, text in config.items()
        if ":" in text and "vm-" in text.split(",")[0] and key != "description"
    }


def booted(lab, node, vmid):
    lab.shell(node, f"qm start {vmid}")
    lab.wait_until(lambda: "done" in lab.shell(f"k3s-vm-{node}", "cloud-init status || true"))


@pytest.mark.parametrize(
    ("node", "vmid", "old", "new"),
    [
        ("pve3", 102, "vmdata", "dir ssd --path /mnt/pve/vmdata"),
        ("pve1", 100, "local-lvm", "lvmthin ssd --vgname pve --thinpool data"),
    ],
)
def test_vm_boots_from_a_storage_that_has_got_another_name(lab, node, vmid, old, new):
    lab.reset("healthy")
    lab.shell(f"k3s-vm-{node}", "echo mine > /root/note")
    before = api(lab).nodes(node).storage(old).status.get()
    lab.shell(node, f"qm stop {vmid}; pvesm remove {old}; pvesm add {new} --content images,rootdir --nodes {node}")

    assert api(lab).nodes(node).storage("ssd").status.get() == before
    for key, volume in disks(lab, vmid).items():
        options = {"ide2": ",media=cdrom", "scsi20": ",serial=homelab-data"}.get(key, "")
        lab.shell(node, f"qm set {vmid} --{key} {volume.replace(old, 'ssd')}{options}")
    booted(lab, node, vmid)

    assert lab.shell(f"k3s-vm-{node}", "cat /root/note") == "mine\n"


def test_disk_that_is_moved_while_its_vm_runs_leaves_a_copy_of_that_moment(home):
    home.shell("pve3", SSD)

    said = home.shell("pve3", "qm disk move 102 scsi0 ssd --format qcow2").splitlines()
    home.shell(VM, "echo later > /root/note")

    assert said[:2] + said[-1:] == [
        "copying volume 'vmdata:102/vm-102-disk-0.raw' from current storage 'vmdata' to target storage 'ssd'",
        "create full clone of drive scsi0 (vmdata:102/vm-102-disk-0.raw)",
        "adding source volume 'vmdata:102/vm-102-disk-0.raw' as 'unused0' to config",
    ]
    for volume, note in (("ssd:102/vm-102-disk-0.qcow2", "later\n"), ("vmdata:102/vm-102-disk-0.raw", "mine\n")):
        home.shell("pve3", f"qm stop 102; qm set 102 --scsi0 {volume}")
        booted(home, "pve3", 102)
        assert home.shell(VM, "cat /root/note") == note


def test_disk_that_is_moved_with_delete_leaves_nothing(home):
    home.shell("pve3", f"{SSD}; qm disk move 102 scsi20 ssd --delete 1")

    assert "serial=homelab-data" in home.snapshot()["vms"][102]["config"]["scsi20"]
    assert "unused0" not in disks(home)
    assert "disk-1" not in home.shell("pve3", "pvesm list vmdata")


@pytest.mark.parametrize(
    ("line", "refusal"),
    [
        ("qm disk move 102 scsi0 vmdata", "you can't move to the same storage with same format"),
        ("qm disk move 102 scsi0 local", "storage 'local' does not support vm images"),
        ("qm disk move 102 scsi0", "both 'storage' and 'target-vmid' missing"),
        ("qm snapshot 102 s1; qm disk move 102 scsi0 ssd --delete 1", "with snapshots and delete the source"),
        ("qm snapshot 102 s1; qm disk move 102 scsi0 ssd", "not implemented in the lab"),
    ],
)
def test_invalid_disk_move_is_refused(home, line, refusal):
    before = disks(home)

    with pytest.raises(SeedFailed, match=refusal):
        home.shell("pve3", f"{SSD}; {line}")

    assert disks(home) == before


def test_disk_is_not_moved_to_a_full_storage(home):
    home.shell("pve3", SSD)
    home.fault("disks-filled", vmid=102, gib=1)
    home.fault("storage-full", node="pve3", storage="ssd")

    upid = api(home).nodes("pve3").qemu(102).move_disk.post(disk="scsi0", storage="ssd")

    assert ended(home, upid) == "storage migration failed: No space left on device"


def test_disk_that_the_guest_does_not_release_goes_at_the_next_stop(home):
    with pytest.raises(SeedFailed, match="error on hot-unplugging device 'virtioscsi20' - still busy in guest"):
        home.shell("pve3", "qm suspend 102; qm set 102 --delete scsi20")
    assert "scsi20" in disks(home)

    home.shell("pve3", "qm stop 102")

    assert disks(home)["unused0"] == "vmdata:102/vm-102-disk-1.raw"


def test_disk_that_the_guest_does_not_release_goes_at_the_second_try(home):
    """This matches the response of Proxmox VE 9.2.11."""
    home.shell("pve3", "qm suspend 102; qm set 102 --delete scsi20 || qm set 102 --delete scsi20")

    assert disks(home)["unused0"] == "vmdata:102/vm-102-disk-1.raw"


def test_guest_has_lost_the_disk_although_it_has_not_released_its_controller(home):
    home.shell("pve3", "qm suspend 102; qm set 102 --delete scsi20 || qm resume 102")

    assert "scsi20" in disks(home)
    assert home.shell("k3s-vm-pve3", "lsblk -dnpo NAME,SERIAL").split()[::2] == ["/dev/sda"]


def test_qemu_grows_the_disk_of_a_running_vm_silently(home):
    assert home.shell("pve3", "qm resize 102 scsi20 +1G") == ""
    assert home.shell("pve3", "qm stop 102; qm resize 102 scsi20 +1G") == "Image resized.\n"
