"""Emulated guests name their disks as a real kernel and udev did in QEMU with the arguments of Proxmox."""

import pytest

from pvelab.guest.disks import DataDisk, Plugged
from real.disk_names import DISKS, RELEASES, recorded


@pytest.mark.parametrize(("slot", "serial"), DISKS)
@pytest.mark.parametrize("release", RELEASES)
def test_disk_has_the_recorded_links_and_serial(release, slot, serial):
    disk = Plugged(slot, serial, None, DataDisk(), has_device_id=release == "9")
    seen = recorded()[release][slot]
    assert (disk.links, disk.shown_serial) == (seen["links"], seen["lsblk"])
