"""The size that cures a full data disk, and the file systems that lag behind their disk."""

import pytest

from homelab.changes.disks import compare_size
from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.guest.storage.disk_usage import has_room_to_grow, suggest_disk_size_gib
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.model import GIB
from homelab.planning.specification.data_disk import SERIAL
from unit.builders import node_config, vm


def with_disks(os_gib, data_gib):
    return vm({"scsi0": f"zfs:os,size={os_gib}G", "scsi20": f"zfs:data,serial={SERIAL},size={data_gib}G"}).config


@pytest.mark.parametrize(("os_gib", "data_gib"), [(4, 4), (10, 10), (16, 984), (200, 16)])
def test_suggested_size_makes_a_full_disk_less_than_85_percent_full(os_gib, data_gib):
    config = with_disks(os_gib, data_gib)
    gib = suggest_disk_size_gib(config)

    change = compare_size(node_config(disk_bytes=gib * GIB, stated=(("VM_DISK_SIZE", f"{gib}G"),)), config)

    assert data_gib * GIB / change.payload < 0.85


@pytest.mark.parametrize(
    ("disk_gib", "reported_gib", "has_room"),
    [(1, 0.88, False), (10, 9.23, False), (284, 264, False), (11, 9.23, True), (294, 264, True), (10, 0, False)],
)
def test_overhead_of_ext4_does_not_count_as_room_to_grow(disk_gib, reported_gib, has_room):
    reported = [AgentFileSystem("/", 0, 1), AgentFileSystem(DATA_MOUNT, 0, int(reported_gib * GIB))]

    assert has_room_to_grow(with_disks(16, disk_gib), reported) is has_room
