"""Converts Proxmox JSON responses to typed data. All functions raise Misunderstood for unexpected data."""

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

MAX_INTEGER = 2**63 - 1
VMIDS = range(100, 1_000_000_000)
FLAGS = {"1": True, "True": True, "0": False, "False": False, "": False}
GUEST_TYPES = ("qemu", "lxc")
MAX_EXCERPT_CHARS = 80
DNS_NAME = re.compile(r"[A-Za-z0-9](?:[A-Za-z0-9.-]{0,251}[A-Za-z0-9])?")
"""The names that Proxmox accepts for guests."""


class AgentInterface(NamedTuple):
    """A network interface as reported by the guest agent: MAC in upper case, addresses without prefix length."""

    name: str
    mac: str
    addresses: tuple[str, ...]


class AgentFileSystem(NamedTuple):
    """A file system as reported by the guest agent."""

    mount_point: str
    used_bytes: int
    total_bytes: int
    """The size without the blocks reserved for root, or 0 if the agent does not report it."""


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
    """Return a field as text. Proxmox returns some fields as either a number or a string."""
    value = row.get(key)
    if isinstance(value, list | Mapping):
        raise misunderstood(f"the field {key!r}", f"{_excerpt(value)} is no text")
    return default if value is None else str(value)


def number(row: Row, key: str, default: int | None = None) -> int:
    """Return an integer field, which may be a number or a string. The field is required if there is no default."""
    value: Any = row.get(key, default)
    try:
        parsed = int(value)
    except (TypeError, ValueError) as error:
        raise misunderstood(f"the field {key!r}", f"{_excerpt(value)} is not a number") from error
    if abs(parsed) > MAX_INTEGER:
        raise misunderstood(f"the field {key!r}", f"{_excerpt(value)} is too large a number")
    return parsed


def vmid(row: Row, key: str = "vmid") -> int:
    """Return a field that must contain a valid VMID."""
    value = number(row, key)
    if value not in VMIDS:
        raise misunderstood(f"the field {key!r}", f"{value} is no VMID")
    return value


def flag(row: Row, key: str) -> bool:
    """Return a boolean field, or False if it is missing or empty."""
    value = text(row, key)
    if value not in FLAGS:
        raise misunderstood(f"the field {key!r}", f"{_excerpt(value)} is neither 0 nor 1")
    return FLAGS[value]


_ADDRESS = re.compile(r"[0-9A-Fa-f.:]+(%[\w.-]+)?", re.ASCII)


def address(row: Row, key: str) -> str:
    """Return an IP address field, or an empty string if it is missing."""
    value = text(row, key)
    try:
        if value and not _ADDRESS.fullmatch(value):  # ipaddress accepts any text after a %
            raise ValueError(value)
        if value:
            ipaddress.ip_address(value)
    except ValueError as error:
        raise misunderstood(f"the field {key!r}", f"{_excerpt(value)} is no address") from error
    return value


def _is_one_of(row: Row, kinds: Sequence[str], marker_field: str) -> bool:
    """Return whether the row has one of these types.

    Unknown types from newer releases are skipped. If such a row has `marker_field`, which only the given types have, it
    is invalid instead.
    """
    row_type = text(row, "type")
    if row_type in kinds:
        return True
    if not row_type or marker_field in row:
        raise misunderstood("the field 'type'", f"{_excerpt(row_type)} is none of {', '.join(kinds)}")
    return False


def _vm_name(row: Row) -> str:
    """Return a VM's name, or an empty string if it is not valid, as happens shortly after the VM is created."""
    name = text(row, "name")
    return name if DNS_NAME.fullmatch(name) else ""


def _excerpt(value: object) -> str:
    quoted = repr(value)
    return quoted if len(quoted) <= MAX_EXCERPT_CHARS else f"{quoted[:MAX_EXCERPT_CHARS]}..."


def plain_text(data: Any, what: str) -> str:
    """Return a response that must be a single string, such as a UPID."""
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
    guests = [row for row in rows(data, "GET /cluster/resources") if _is_one_of(row, GUEST_TYPES, "vmid")]
    return tuple(
        VmRow(
            vmid(row),
            text(row, "node"),
            _vm_name(row),
            is_container=row["type"] == "lxc",
            pool=text(row, "pool"),
            memory_bytes=number(row, "maxmem", 0),
            is_running=text(row, "status") == "running",
        )
        for row in guests
    )


def pools(data: Any) -> frozenset[str]:
    pool_rows = [row for row in rows(data, "GET /cluster/resources") if row.get("type") == "pool"]
    return frozenset(text(row, "pool") for row in pool_rows)


def node_vms(data: Any, node: str) -> tuple[VmRow, ...]:
    vm_rows = rows(data, f"GET /nodes/{node}/qemu")
    return tuple(VmRow(vmid(row), node, _vm_name(row)) for row in vm_rows)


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
    """Return the version from a string such as `pve-manager/9.2.11/14a22df3`."""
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
    """A Proxmox backup job.

    It covers the VMs in `pool` if that is set, otherwise `vmids`, otherwise all VMs except `excluded`. If `node` is
    set, only the VMs on that node are covered.
    """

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
    interfaces = rows(data, f"GET /nodes/{node}/network")
    return tuple(
        BridgeState(
            name=text(row, "iface"),
            is_active=flag(row, "active"),
            is_vnet=text(row, "type") == "vnet",
            cidr=text(row, "cidr"),
            gateway=text(row, "gateway"),
        )
        for row in interfaces
    )


def tasks(data: Any, node: str) -> tuple[TaskRow, ...]:
    """Parse a task list, and return it with the newest task first."""
    task_rows = (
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
    return tuple(sorted(task_rows, key=lambda task: task.start_time, reverse=True))


def agent_interfaces(data: Any) -> tuple[AgentInterface, ...]:
    interfaces = rows(table(data, "guest agent").get("result"), "guest agent, interfaces")
    return tuple(
        AgentInterface(
            name=text(row, "name"),
            mac=text(row, "hardware-address").upper(),
            addresses=tuple(
                address(entry, "ip-address") for entry in rows(row.get("ip-addresses", []), "guest agent, addresses")
            ),
        )
        for row in interfaces
    )


def agent_file_systems(data: Any) -> tuple[AgentFileSystem, ...]:
    """Parse the guest agent's file system list. Source: QEMU, qga/qapi-schema.json, GuestFilesystemInfo."""
    file_systems = rows(table(data, "guest agent").get("result"), "guest agent, file systems")
    return tuple(
        AgentFileSystem(text(row, "mountpoint"), number(row, "used-bytes", 0), number(row, "total-bytes", 0))
        for row in file_systems
    )
