"""A node's physical disks, volume groups and ZFS pools. After PVE/API2/Disks and PVE/Diskmanage.pm of pve-storage."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from pvelab.proxmox.responses import refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import lvm, storages
from pvelab.proxmox.state import MIB, Disk

RPM = {"hdd": "7200", "unknown": -1}
"""Only a hard disk has a speed, which Proxmox passes on as the text that udev reports. Other disks have 0."""
HEALTHY = {"state": "ONLINE", "read": 0, "write": 0, "cksum": 0, "msg": ""}


@route("GET", "/nodes/{node}/disks/list")
def list_disks(call: Call) -> list[dict[str, Any]]:
    rows = [row for disk in call.node.disks for row in _describe(call, disk)]
    return [] if "type" in call.params else sorted(rows, key=lambda row: row["devpath"])


def _describe(call: Call, disk: Disk) -> Iterator[dict[str, Any]]:
    """Yield the disk, and its partition if that is wanted. Only the disk has a type and a name in /dev/disk/by-id."""
    shared = {"gpt": 1, "osdid": -1, "osdid-list": None, "size": disk.size_bytes}
    has_partitions = call.flag("include-partitions")
    link = {} if disk.type == "usb" else {"by_id_link": f"/dev/disk/by-id/{_bus_of(disk)}-LAB_DISK_{disk.serial}"}
    yield {
        **shared,
        **link,
        "devpath": disk.path,
        "health": "UNKNOWN" if call.flag("skipsmart") else "PASSED",
        "model": "LAB_DISK",
        "rpm": RPM.get(disk.type, 0),
        "serial": disk.serial,
        "type": disk.type,
        "used": "partitions" if has_partitions else disk.used,
        "vendor": "unknown",
        "wearout": "N/A",
        "wwn": _wwn_of(disk),
    }
    if has_partitions:
        mounted = {} if disk.group else {"mounted": 1}
        partition = {"devpath": disk.partition, "parent": disk.path, "type": "partition", "used": disk.used}
        yield {**shared, **mounted, **partition}


def _bus_of(disk: Disk) -> str:
    return {"nvme": "nvme", "unknown": "scsi"}.get(disk.type, "ata")


def _wwn_of(disk: Disk) -> str:
    if disk.type == "usb":
        return "unknown"
    return f"eui.002538{disk.serial}" if disk.type == "nvme" else f"0x5000c5{disk.serial}"


@route("GET", "/nodes/{node}/disks/lvm")
def list_volume_groups(call: Call) -> dict[str, Any]:
    groups = [
        {
            "name": disk.group,
            "leaf": 0,
            "size": disk.size_bytes,
            "free": 0,
            "children": [{"name": disk.partition, "leaf": 1, "size": disk.size_bytes, "free": 0}],
        }
        for disk in sorted(call.node.disks, key=lambda disk: disk.group)
        if disk.used == "LVM"
    ]
    return {"leaf": 0, "children": groups}


@route("GET", "/nodes/{node}/disks/lvmthin")
def list_thin_pools(call: Call) -> list[dict[str, Any]]:
    """The installer gives the metadata a hundredth of the pool, of which a full pool uses about a tenth."""
    rows = []
    for storage in storages.all_storages(call.world).values():
        is_here = storages.is_on(storage, call.node) and storages.is_active(call.world, storage, call.node)
        if storage.type == "lvmthin" and is_here:
            room = storages.room(call.world, storage, call.node)
            group, _, name = lvm.pool(storage).partition("/")
            sizes = {"lv_size": room.total_bytes, "used": room.used_bytes}
            metadata = {"metadata_size": room.total_bytes // 100, "metadata_used": MIB + room.used_bytes // 1000}
            rows.append({"lv": name, "vg": group, "lv_state": "a", "lv_type": "t", **sizes, **metadata})
    return rows


@route("GET", "/nodes/{node}/disks/zfs/{name}")
def show_pool(call: Call) -> dict[str, Any]:
    """The tree of `zpool status -P`, which names a disk by another link than the list of disks does."""
    name = call.params["name"]
    disks = [disk for disk in call.node.disks if (disk.used, disk.group) == ("ZFS", name)]
    if not disks:
        raise refused(f"command '/sbin/zpool status -P {name}' failed: exit code 1")
    members = [{**HEALTHY, "name": _name_in_pool(disk), "leaf": 1} for disk in disks]
    pool = {**HEALTHY, "name": name, "leaf": 0, "children": members}
    return {"name": name, "state": "ONLINE", "errors": "No known data errors", "leaf": 0, "children": [pool]}


def _name_in_pool(disk: Disk) -> str:
    if disk.type == "usb":
        return disk.partition
    return f"/dev/disk/by-id/{'nvme' if disk.type == 'nvme' else 'wwn'}-{_wwn_of(disk)}-part1"
