"""Converts Proxmox' JSON answers to typed data. All functions raise Misunderstood for unexpected data."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from homelab.errors import Misunderstood
from homelab.model import (
    BridgeState,
    ClusterStatus,
    HostStatus,
    Member,
    StorageState,
    TaskRow,
    VmConfig,
    VmRow,
    VmStatus,
    VolumeRow,
)
from homelab.model.proxmox import NOT_PROXMOX

Row = Mapping[str, Any]

LARGEST = 2**63 - 1
VMIDS = range(100, 1_000_000_000)
FLAGS = {"1": True, "True": True, "0": False, "False": False, "": False}
GUESTS = ("qemu", "lxc")
LONGEST_SHOWN = 80
DNS_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")
"""The names that Proxmox accepts for guests."""


class AgentInterface(NamedTuple):
    """A network interface as reported by the guest agent: MAC in upper case, addresses without prefix length."""

    name: str
    mac: str
    addresses: tuple[str, ...]


class AgentFileSystem(NamedTuple):
    """A file system as reported by the guest agent. `total_bytes` is without root's reserve; 0 if it is not told."""

    mount_point: str
    used_bytes: int
    total_bytes: int


def misunderstood(what: str, why: str) -> Misunderstood:
    return Misunderstood(what, why, NOT_PROXMOX)


def table(data: Any, what: str) -> Row:
    if not isinstance(data, Mapping):
        raise misunderstood(what, f"expected fields, got {type(data).__name__}")
    return data


def rows(data: Any, what: str) -> Sequence[Row]:
    if not isinstance(data, list):
        raise misunderstood(what, f"expected a list, got {type(data).__name__}")
    return [table(row, what) for row in data]


def text(row: Row, key: str, default: str = "") -> str:
    """A field as text; Proxmox returns some fields as a number or as a string."""
    value = row.get(key)
    if isinstance(value, list | Mapping):
        raise misunderstood(f"the field {key!r}", f"{_shown(value)} is no text")
    return default if value is None else str(value)


def number(row: Row, key: str, default: int | None = None) -> int:
    """An integer field, given as number or string. Required if there is no default."""
    value: Any = row.get(key, default)
    try:
        found = int(value)
    except (TypeError, ValueError) as error:
        raise misunderstood(f"the field {key!r}", f"{_shown(value)} is not a number") from error
    if abs(found) > LARGEST:
        raise misunderstood(f"the field {key!r}", f"{_shown(value)} is too large a number")
    return found


def vmid(row: Row, key: str = "vmid") -> int:
    """A field with a valid VMID."""
    found = number(row, key)
    if found not in VMIDS:
        raise misunderstood(f"the field {key!r}", f"{found} is no VMID")
    return found


def flag(row: Row, key: str) -> bool:
    """A boolean field; False if it is missing or empty."""
    value = text(row, key)
    if value not in FLAGS:
        raise misunderstood(f"the field {key!r}", f"{_shown(value)} is neither 0 nor 1")
    return FLAGS[value]


_ADDRESS = re.compile(r"[0-9A-Fa-f.:]+(%[\w.-]+)?", re.ASCII)


def address(row: Row, key: str) -> str:
    """An IP address field; empty if it is missing."""
    found = text(row, key)
    try:
        if found and not _ADDRESS.fullmatch(found):  # ipaddress takes any text behind a %
            raise ValueError(found)
        if found:
            ipaddress.ip_address(found)
    except ValueError as error:
        raise misunderstood(f"the field {key!r}", f"{_shown(found)} is no address") from error
    return found


def _is_one_of(row: Row, kinds: Sequence[str], own_field: str) -> bool:
    """Is the row of one of these types?

    Unknown types of newer releases are skipped, but not if the row has `own_field`, which only the given types have.
    """
    found = text(row, "type")
    if found in kinds:
        return True
    if not found or own_field in row:
        raise misunderstood("the field 'type'", f"{_shown(found)} is none of {', '.join(kinds)}")
    return False


def _name(row: Row) -> str:
    """A VM's name; empty if it is not a valid one, as shortly after the creation."""
    name = text(row, "name")
    return name if DNS_NAME.fullmatch(name) else ""


def _shown(value: object) -> str:
    shown = repr(value)
    return shown if len(shown) <= LONGEST_SHOWN else f"{shown[:LONGEST_SHOWN]}..."


def plain_text(data: Any, what: str) -> str:
    """An answer that is a single string, such as a UPID."""
    if not isinstance(data, str):
        raise misunderstood(what, f"expected text, got {type(data).__name__}")
    return data


def cluster_status(data: Any) -> ClusterStatus:
    entries = rows(data, "GET /cluster/status")
    nodes = [row for row in entries if _is_one_of(row, ("node",), "online")]
    members = tuple(
        Member(text(row, "name"), address(row, "ip"), flag(row, "online"), flag(row, "local")) for row in nodes
    )
    clusters = [row for row in entries if _is_one_of(row, ("cluster",), "quorate")]
    if not members:
        raise misunderstood("GET /cluster/status", "it names no node")
    return ClusterStatus(members, all(flag(row, "quorate") for row in clusters))


def cluster_vms(data: Any) -> tuple[VmRow, ...]:
    found = [row for row in rows(data, "GET /cluster/resources") if _is_one_of(row, GUESTS, "vmid")]
    return tuple(
        VmRow(
            vmid(row),
            text(row, "node"),
            _name(row),
            is_container=row["type"] == "lxc",
            pool=text(row, "pool"),
            memory_bytes=number(row, "maxmem", 0),
            is_running=text(row, "status") == "running",
        )
        for row in found
    )


def pools(data: Any) -> frozenset[str]:
    found = [row for row in rows(data, "GET /cluster/resources") if row.get("type") == "pool"]
    return frozenset(text(row, "pool") for row in found)


def node_vms(data: Any, node: str) -> tuple[VmRow, ...]:
    found = rows(data, f"GET /nodes/{node}/qemu")
    return tuple(VmRow(vmid(row), node, _name(row)) for row in found)


def host_status(data: Any) -> HostStatus:
    row = table(data, "node status")
    memory = table(row.get("memory"), "node status, memory")
    processors = table(row.get("cpuinfo"), "node status, cpuinfo")
    root = table(row.get("rootfs", {}), "node status, rootfs")
    total_bytes = number(memory, "total")
    free_bytes = number(memory, "available") if "available" in memory else total_bytes - number(memory, "used")
    return HostStatus(
        uptime_s=number(row, "uptime"),
        threads=number(processors, "cpus"),
        memory_total_bytes=total_bytes,
        memory_free_bytes=free_bytes,  # not "free", which counts the page cache as used
        version=_pve_version(text(row, "pveversion")),
        root_free_bytes=number(root, "avail") if "avail" in root else None,
    )


def _pve_version(manager: str) -> str:
    """The version in `pve-manager/9.2.11/14a22df3`."""
    return manager.split("/")[1] if manager.count("/") else manager


def vm_status(data: Any) -> VmStatus:
    row = table(data, "VM status")
    status = text(row, "status")
    if not status:
        raise misunderstood("VM status", "it has no field 'status'")
    return VmStatus(
        status=status,
        qmpstatus=text(row, "qmpstatus", status),
        lock=text(row, "lock"),
        uptime_s=number(row, "uptime", 0),
        is_ha_managed=flag(table(row.get("ha", {}), "VM status, ha"), "managed"),
        memory_bytes=number(row, "memhost" if "memhost" in row else "mem", 0),
    )


def vm_config(data: Any) -> VmConfig:
    row = table(data, "VM config")
    return VmConfig({key: text(row, key) for key in row if key != "digest"}, text(row, "digest"))


def storages(data: Any, node: str) -> tuple[StorageState, ...]:
    return tuple(
        StorageState(
            name=text(row, "storage"),
            kind=text(row, "type"),
            content=frozenset(text(row, "content").split(",")) - {""},
            is_active=flag(row, "active"),
            is_enabled=flag(row, "enabled"),
            is_shared=flag(row, "shared"),
            free_bytes=number(row, "avail", 0),
            total_bytes=number(row, "total", 0),
        )
        for row in rows(data, f"GET /nodes/{node}/storage")
    )


def volumes(data: Any, storage: str) -> tuple[VolumeRow, ...]:
    return tuple(
        VolumeRow(
            volume=text(row, "volid"),
            content=text(row, "content"),
            size_bytes=number(row, "size", 0),
            vmid=vmid(row) if row.get("vmid") is not None else None,
            used_bytes=number(row, "used", 0),
            changed_at=number(row, "ctime") if row.get("ctime") else None,
        )
        for row in rows(data, f"content of storage {storage}")
    )


class BackupJob(NamedTuple):
    """It saves the VMs of `pool`, else `vmids`, else all but `excluded`; with a `node` only those that are there."""

    id: str
    is_enabled: bool
    node: str
    pool: str
    vmids: tuple[str, ...]
    is_of_all: bool
    excluded: tuple[str, ...]


def backup_jobs(data: Any) -> tuple[BackupJob, ...]:
    return tuple(
        BackupJob(
            id=text(row, "id"),
            is_enabled="enabled" not in row or flag(row, "enabled"),
            node=text(row, "node"),
            pool=text(row, "pool"),
            vmids=tuple(re.findall(r"\d+", text(row, "vmid"))),
            is_of_all=flag(row, "all"),
            excluded=tuple(re.findall(r"\d+", text(row, "exclude"))),
        )
        for row in rows(data, "GET /cluster/backup")
    )


def bridges(data: Any, node: str) -> tuple[BridgeState, ...]:
    found = rows(data, f"GET /nodes/{node}/network")
    return tuple(
        BridgeState(
            name=text(row, "iface"),
            is_active=flag(row, "active"),
            is_vnet=text(row, "type") == "vnet",
            cidr=text(row, "cidr"),
            gateway=text(row, "gateway"),
        )
        for row in found
    )


def tasks(data: Any, node: str) -> tuple[TaskRow, ...]:
    """Newest first."""
    found = (
        TaskRow(
            upid=text(row, "upid"),
            kind=text(row, "type"),
            vmid=text(row, "id"),
            user=text(row, "user"),
            start_time=number(row, "starttime"),
            end_time=number(row, "endtime") if row.get("endtime") is not None else None,
            exit_status=text(row, "status") if row.get("endtime") is not None else "",
            token_id=text(row, "tokenid"),
        )
        for row in rows(data, f"GET /nodes/{node}/tasks")
    )
    return tuple(sorted(found, key=lambda task: task.start_time, reverse=True))


def agent_interfaces(data: Any) -> tuple[AgentInterface, ...]:
    found = rows(table(data, "guest agent").get("result"), "guest agent, interfaces")
    return tuple(
        AgentInterface(
            name=text(row, "name"),
            mac=text(row, "hardware-address").upper(),
            addresses=tuple(
                address(one, "ip-address") for one in rows(row.get("ip-addresses", []), "guest agent, addresses")
            ),
        )
        for row in found
    )


def agent_file_systems(data: Any) -> tuple[AgentFileSystem, ...]:
    """Source: QEMU, qga/qapi-schema.json, GuestFilesystemInfo."""
    found = rows(table(data, "guest agent").get("result"), "guest agent, file systems")
    return tuple(
        AgentFileSystem(text(row, "mountpoint"), number(row, "used-bytes", 0), number(row, "total-bytes", 0))
        for row in found
    )
