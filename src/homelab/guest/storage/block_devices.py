"""Reads which disks a VM sees, and which of them it has booted from."""

import re

from homelab.clients.ssh import checked
from homelab.clients.ssh.shell import Shell
from homelab.errors import UnusableDisk, or_none
from homelab.model import VmFacts
from homelab.planning.os_disks import attached_os
from homelab.planning.os_disks.attached_os import GuestDisk
from homelab.state import vm_notes

COLUMNS = ("NAME", "PKNAME", "SERIAL", "FSTYPE", "LABEL", "MOUNTPOINTS")
GENERATED_SERIAL = re.compile(r"^QM\d{5}$")
"""QEMU numbers its SATA and IDE disks in a way that depends on the machine type."""


class WrongOs(UnusableDisk):
    """The VM has booted, or may have booted, from a disk other than its own."""


def read_disks(shell: Shell) -> list[GuestDisk]:
    """Return the VM's disks. Raises Failed."""
    return parse_disks(checked.query(shell, ["lsblk", "-rnpo", ",".join(COLUMNS)]).stdout)


def parse_disks(listing: str) -> list[GuestDisk]:
    """Parse the raw output of lsblk. File systems on LVM, RAID or LUKS belong to no single disk, and are left out."""
    lines = (line.split(" ") for line in listing.splitlines())
    rows = [dict(zip(COLUMNS, fields, strict=True)) for fields in lines if len(fields) == len(COLUMNS)]

    # PKNAME is the parent device, which a whole disk does not have.
    disks = []
    for disk in (row for row in rows if not row["PKNAME"] and not row["NAME"].startswith(("/dev/loop", "/dev/sr"))):
        # One btrfs file system can span several disks, which then all have its label.
        parts = [row for row in rows if disk["NAME"] in (row["NAME"], row["PKNAME"]) and row["FSTYPE"] != "btrfs"]
        # lsblk separates the mount points of a file system with escaped newlines.
        label_at = {point: row["LABEL"] for row in parts for point in row["MOUNTPOINTS"].split(r"\x0a") if point}
        labels = frozenset(row["LABEL"] for row in parts if row["LABEL"])
        serial = GENERATED_SERIAL.sub("", disk["SERIAL"])
        disks.append(GuestDisk(serial, labels, frozenset(label_at), label_at.get("/", "")))
    return disks


def require_own_os(shell: Shell, vm: VmFacts) -> None:
    """Raise WrongOs if the running OS is not the one in the VM's boot slot.

    If the guest does not show that, raise only if an old OS disk is attached.
    """
    disks = or_none(lambda: read_disks(shell)) or []
    is_own = attached_os.is_root_on_boot_drive(vm.config, disks)
    old_disks = attached_os.find_attached_os_disks(vm_notes.read(vm.config), disks)
    if is_own is False or (is_own is None and old_disks):
        why = "; ".join(old.why for old in old_disks) or "it is running from a disk that is not in its boot slot"
        raise WrongOs(f"{vm.title}: cannot set up k3s on this OS", why, attached_os.describe_returning(vm, old_disks))
