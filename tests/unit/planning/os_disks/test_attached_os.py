"""Which attached disks a VM could boot from, judging by lsblk and its notes."""

import pytest

from homelab.errors import UnusableDisk
from homelab.guest.storage.block_devices import parse_disks, require_own_os
from homelab.model import PreviousOs
from homelab.planning.os_disks.attached_os import Use, describe_detaching, find_attached_os_disks
from homelab.state import vm_notes
from support.fake_shell import FakeShell, done
from unit import builders

OLD = "tank:vm-107-disk-0,size=16G"
OTHER = "tank:vm-107-disk-7,size=16G"


def vm_with(boot="scsi0", **values):
    vm = builders.vm({"boot": f"order={boot}", boot: "tank:vm-107-disk-2", **values})
    old = PreviousOs("tank:vm-107-disk-0", "16G", builders.NOW)
    return vm_notes.as_if_saved(vm, vm_notes.read(vm.config)._replace(replaced_systems=(old,)))


def disk(name, serial, root="", boot="", contents="ext4 cloudimg-rootfs"):
    device = f"/dev/{name}"
    return f"{device}  {serial}   \n{device}1 {device}  {contents} {root}\n{device}16 {device}  ext4 BOOT {boot}\n"


def find(vm, listing):
    return find_attached_os_disks(vm_notes.read(vm.config), parse_disks(listing))


OWN = disk("sdb", "drive-scsi0", r"/var/lib/kubelet/pods/a\x20b\x0a/")
IDLE = disk("sdb", "drive-scsi0")
BESIDE = OWN + disk("sda", "drive-scsi1", "/mnt")
INSTEAD = IDLE + disk("sda", "drive-scsi1", "/")
ONLY_BOOT = OWN + disk("sda", "drive-scsi1", boot="/boot")
OWN_DAMAGED = disk("sdb", "drive-scsi0", contents=" ") + disk("sda", "drive-scsi1", "/")
WITHOUT_SERIALS = disk("vda", "", "/") + disk("vdb", "")
MIRROR = disk("sda", "drive-scsi0", "/", contents="btrfs os") + disk("sdb", "drive-scsi1", contents="btrfs os")


@pytest.mark.parametrize(
    ("values", "listing", "expected"),
    [
        ({"scsi1": OLD}, BESIDE, [("scsi1", Use.NOTHING, True)]),
        ({"scsi1": OTHER}, INSTEAD, [("scsi1", Use.ROOT, True)]),
        ({"scsi1": OLD}, ONLY_BOOT, [("scsi1", Use.BOOT_FILES, True)]),
        ({"sata0": OTHER}, IDLE + disk("sda", "QM00005", "/"), [("sata0", Use.ROOT, True)]),
        ({"scsi1": f"{OTHER},serial=mine"}, OWN + disk("sda", "mine"), [("scsi1", Use.NOTHING, True)]),
        ({"virtio1": OTHER, "virtio2": OLD}, OWN + disk("vdb", ""), [("virtio2", Use.NOTHING, True)]),
        ({"boot": "virtio0", "virtio1": OLD}, WITHOUT_SERIALS, [("virtio1", Use.UNKNOWN, True)]),
        pytest.param({"scsi1": OLD}, OWN_DAMAGED, [("scsi1", Use.ROOT, True)], id="own label unreadable"),
        pytest.param({"scsi1": OTHER}, OWN_DAMAGED, [], id="root on a second disk by design"),
        pytest.param({"scsi1": OLD}, "", [("scsi1", Use.UNKNOWN, False)], id="only the name"),
        pytest.param({"scsi1": OLD}, OWN, [("scsi1", Use.UNKNOWN, False)], id="attached at the next start"),
        pytest.param({"scsi1": OLD}, OWN + "/dev/sda  drive-scsi1 ext4  /srv", [], id="formatted since"),
        pytest.param({"scsi1": OLD.replace("16G", "1T")}, "", [], id="name reused"),
        pytest.param({"unused0": OLD}, "nonsense", [], id="detached"),
        pytest.param({"scsi1": OTHER}, OWN + disk("sdc", "beaf11"), [], id="image in an iSCSI volume"),
        pytest.param({"virtio1": OTHER}, OWN + disk("loop0", ""), [], id="image in a file"),
        pytest.param({"scsi1": "tank:vm-9999-pvc-1"}, BESIDE, [], id="image in a CSI volume"),
        pytest.param({"scsi1": OTHER}, MIRROR, [], id="mirrored root"),
    ],
)
def test_disk_may_boot_if_it_has_the_label_of_the_root_or_a_noted_name(values, listing, expected):
    assert [(one.drive.key, one.use, one.is_certain) for one in find(vm_with(**values), listing)] == expected


@pytest.mark.parametrize(
    ("listing", "protection", "steps"),
    [
        (BESIDE, "0", ["Unmount", "qm set 107 --delete scsi1"]),
        (BESIDE, "1", ["--protection 0", "--delete scsi1", "--protection 1"]),
        (INSTEAD, "0", ["qm shutdown 107", "--delete scsi1", "qm start 107"]),
        (ONLY_BOOT, "0", ["stop k3s-vm-pve1", "--delete scsi1", "start k3s-vm-pve1"]),
        ("", "0", ["stop k3s-vm-pve1", "--delete scsi1", "start k3s-vm-pve1"]),
    ],
)
def test_disk_that_may_be_in_use_is_detached_while_the_vm_is_off(listing, protection, steps):
    vm = vm_with(scsi1=OLD, protection=protection)
    cure = describe_detaching(vm, find(vm, listing))

    assert sorted(steps, key=cure.index) == steps


@pytest.mark.parametrize(
    ("values", "listing", "is_allowed"),
    [
        ({"scsi1": OLD}, BESIDE, True),
        ({"scsi1": OLD}, INSTEAD, False),
        pytest.param({}, INSTEAD, False, id="detached at the next start"),
        pytest.param({"scsi1": OLD}, "", False, id="lsblk fails beside an old disk"),
        pytest.param({"scsi1": OTHER}, "", True, id="lsblk fails"),
        pytest.param({}, disk("sda", "unexpected", "/"), True, id="unknown serial"),
        ({"boot": "virtio0", "virtio1": OTHER}, WITHOUT_SERIALS, False),
        ({"boot": "virtio0", "virtio1": OTHER}, disk("vda", "", "/") + "/dev/vdb   ext4  /srv", True),
    ],
)
def test_only_the_os_in_the_boot_slot_may_take_over_the_data_disk(values, listing, is_allowed):
    shell = FakeShell(lambda *_: done(listing, exit_code=0 if listing else 1))
    refusal = None
    try:
        require_own_os(shell, vm_with(**values))
    except UnusableDisk as error:
        refusal = error

    assert (refusal is None) == is_allowed, refusal
