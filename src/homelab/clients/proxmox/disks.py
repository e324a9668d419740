"""Finds out which physical disks each local storage of a Proxmox host is on, and of which kind they are.

Source: PVE/API2/Disks and PVE/Diskmanage.pm of pve-storage.
"""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from enum import Enum
from functools import partial
from typing import NamedTuple

from homelab.clients.proxmox.parsers import Row, expect_list, expect_object, get_int, get_text
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import Failed, or_none
from homelab.model import StorageState


class DiskKind(Enum):
    """The kind of a physical disk. The values are words for messages."""

    SSD = "SSD"
    HARD_DISK = "hard disk"
    USB = "USB"


KINDS = {"ssd": DiskKind.SSD, "nvme": DiskKind.SSD, "hdd": DiskKind.HARD_DISK, "usb": DiskKind.USB}
"""The kind for each of Proxmox's disk types. A disk behind a RAID controller may have the type `unknown`."""
SYSTEM_PATH = "/var/lib/vz"
"""The directory of the storage `local`, which the installer puts into the volume group `pve` or the pool `rpool`."""
FILE_SYSTEMS = ("ext4", "xfs", "btrfs")
MIN_USABLE_SHARE = 0.95
"""The part of a partition that its file system reports as its size."""


def read_disk_kinds(pve: ProxmoxQueries, node: str, storages: Iterable[StorageState]) -> dict[str, DiskKind]:
    """Return the kind of disk by storage name. A storage is omitted if that cannot be read, for whatever reason."""
    kinds = {}
    with suppress(Failed):
        disks = expect_list(pve.disks(node, "list", {"include-partitions": 1, "skipsmart": 1}), "disks")
        settings = {get_text(row, "storage"): row for row in pve.storage_settings(node)}
        for storage in storages:
            with suppress(Failed):
                devices = _find_devices(pve, node, storage, settings.get(storage.name, {}), disks)
                if kind := find_slowest(devices, disks):
                    kinds[storage.name] = kind
    return kinds


class StorageDisks(NamedTuple):
    """The physical disks of a host's local storages. A storage is missing unless all of its disks are known."""

    by_storage: Mapping[str, frozenset[str]]
    of_root: frozenset[str]

    def overlap(self, first: str, second: str) -> bool | None:
        """Return whether two storages share a disk, or None if that is unknown."""
        if first not in self.by_storage or second not in self.by_storage:
            return None
        return bool(self.by_storage[first] & self.by_storage[second])

    def list_apart_from(self, name: str) -> set[str]:
        """Return the storages that are known to share no disk with this one or with the root file system."""
        apart = (other for other in self.by_storage if self.overlap(name, other) is False)
        return {other for other in apart if not self.by_storage[other] & self.of_root}


def read_storage_disks(pve: ProxmoxQueries, node: str) -> StorageDisks:
    """Return the disks of the host's storages. Raises Failed."""
    disks = expect_list(pve.disks(node, "list", {"include-partitions": 1, "skipsmart": 1}), "disks")
    by_path = {get_text(row, "devpath"): row for row in disks}
    settings = {get_text(row, "storage"): row for row in pve.storage_settings(node)}
    # The flag `shared` does not say where a directory is.
    storages = [one for one in pve.storages(node) if one.is_active and (one.kind == "dir" or not one.is_shared)]

    def find_disks(storage: StorageState) -> frozenset[str]:
        """Return the paths of the storage's disks, with "" for a disk that cannot be identified."""
        devices = or_none(partial(_find_devices, pve, node, storage, settings.get(storage.name, {}), disks)) or ()
        return frozenset(get_text(_find_disk(device, by_path), "devpath") for device in devices)

    root = next((one for one in storages if get_text(settings.get(one.name, {}), "path") == SYSTEM_PATH), None)
    if root is None:
        return StorageDisks({}, frozenset())

    # A storage with the size of the root file system is taken for a directory on it, whatever its path is.
    root_disks = find_disks(root)
    found = {one.name: root_disks if _is_on_root(one, root) else find_disks(one) for one in storages}
    return StorageDisks({name: paths for name, paths in found.items() if paths and "" not in paths}, root_disks)


def read_metadata_percent(pve: ProxmoxQueries, node: str, thin_pool: str) -> float:
    """Return how full the metadata of an LVM-thin pool is, given as GROUP/NAME. Raises Failed."""
    for row in expect_list(pve.disks(node, "lvmthin"), "thin pools"):
        is_measured = get_int(row, "metadata_used") > 0  # an inactive pool reports 0
        if is_measured and f"{get_text(row, 'vg')}/{get_text(row, 'lv')}" == thin_pool:
            return 100 * get_int(row, "metadata_used") / get_int(row, "metadata_size")
    raise Failed(f"{node} does not report the metadata of the thin pool {thin_pool}")


def _is_on_root(storage: StorageState, root: StorageState) -> bool:
    return storage.kind in ("dir", "btrfs") and storage.total_bytes == root.total_bytes


def _find_devices(
    pve: ProxmoxQueries, node: str, storage: StorageState, settings: Row, disks: Sequence[Row]
) -> list[str]:
    """Return the paths of the disks or partitions that hold a storage's data."""
    read_members = partial(_read_members, pve, node)
    if storage.kind in ("lvm", "lvmthin"):
        return read_members("lvm", get_text(settings, "vgname"))
    if storage.kind == "zfspool" and (pool := get_text(settings, "pool").partition("/")[0]):
        return read_members(f"zfs/{pool}", pool)
    if get_text(settings, "path") == SYSTEM_PATH:
        return read_members("lvm", "pve") or read_members("zfs/rpool", "rpool")
    if storage.kind not in ("dir", "btrfs"):
        return []

    # Proxmox does not say where a partition is mounted, so a directory is matched to the partitions of its size.
    partitions = [
        get_text(row, "devpath")
        for row in disks
        if get_text(row, "used") in FILE_SYSTEMS
        and get_int(row, "size") * MIN_USABLE_SHARE <= storage.total_bytes <= get_int(row, "size")
    ]
    # If there is none, the path's first directory may be a ZFS pool, which is mounted under its name.
    pool = get_text(settings, "path").strip("/").partition("/")[0]
    return partitions or (read_members(f"zfs/{pool}", pool) if pool not in ("", "mnt") else [])


def _read_members(pve: ProxmoxQueries, node: str, listing: str, name: str) -> list[str]:
    """Return the devices of a volume group or a pool. A pool's cache, log and spares are not among them."""
    tree = expect_object(pve.disks(node, listing), listing)
    return [leaf for child in _list_children(tree) if get_text(child, "name") == name for leaf in _list_leaves(child)]


def _list_children(tree: Row) -> Sequence[Row]:
    return expect_list(tree.get("children", []), "devices")


def _list_leaves(tree: Row) -> Iterator[str]:
    for child in _list_children(tree):
        yield from _list_leaves(child) if _list_children(child) else [get_text(child, "name")]


def find_slowest(devices: Iterable[str], disks: Sequence[Row]) -> DiskKind | None:
    """Return the kind of the slowest of these devices, or None if an unknown one could be slower than an SSD."""
    by_path = {get_text(row, "devpath"): row for row in disks}
    kinds = {KINDS.get(get_text(_find_disk(device, by_path), "type")) for device in devices}
    slowest_first = (DiskKind.USB, DiskKind.HARD_DISK, None, DiskKind.SSD)  # None is an unknown kind
    return next((kind for kind in slowest_first if kind in kinds), None)


def _find_disk(device: str, by_path: Mapping[str, Row]) -> Row:
    """Return the disk that a device is on, or an empty row.

    A disk has several links in /dev/disk/by-id, of which Proxmox lists one. The others contain its WWN or its serial.
    """
    if row := by_path.get(device):
        return by_path.get(get_text(row, "parent"), row)

    link = re.sub(r"-part\d+$", "", device)
    for row in by_path.values():
        ids = [re.escape(text) for key in ("wwn", "serial") if (text := get_text(row, key)) not in ("", "unknown")]
        if link == get_text(row, "by_id_link") or (ids and re.search(rf"[-_]({'|'.join(ids)})($|[-_])", link)):
            return row
    return {}
