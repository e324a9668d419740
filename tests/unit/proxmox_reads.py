"""A fake of the part of Proxmox that the health check reads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import HomelabError, NotThere, Unreachable
from homelab.model import HostStatus, Resources, TaskRow, VmConfig, VmFacts, VmRow, VmStatus, VolumeRow
from support.changes import replace
from unit.builders import DAY_S, HOST

NOW = 1_760_000_000


def start_task(start_time: int, **changes: Any) -> TaskRow:
    ended = TaskRow("UPID:...", "qmstart", "107", "root@pam", start_time, start_time + 5, "OK")
    return replace(ended, **changes)


YESTERDAY = start_task(NOW - DAY_S)


@dataclass
class ProxmoxReads:
    """A fake Proxmox cluster for the health check.

    `offline` has the VMs of unresponsive nodes, and `vanished` the VMIDs that are listed but gone. `until_start` has
    the settings that every VM keeps until its next start. `failing` maps the name of a read to its error, and `asked`
    records every read with its subject.
    """

    vms: Sequence[VmFacts] = ()
    containers: Sequence[VmRow] = ()
    nameless: frozenset[int] = frozenset()
    offline: Mapping[str, Sequence[VmRow]] = field(default_factory=dict)
    vanished: frozenset[int] = frozenset()
    until_start: Mapping[str, str] = field(default_factory=dict)
    task_rows: Sequence[TaskRow] = (YESTERDAY,)
    active: Sequence[TaskRow] = ()
    task_logs: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    uptime_s: int = 30 * DAY_S
    ahead_s: int = 0
    is_seeing_all: bool = True
    links: Mapping[str, object] = field(default_factory=lambda: {"pve1": object(), "pve2": object()})
    failing: Mapping[str, HomelabError] = field(default_factory=dict)
    pools: frozenset[str] = frozenset()
    abandoned: frozenset[tuple[str, int]] = frozenset()
    asked: list[str] = field(default_factory=list)

    def _ask(self, what: str, *about: object) -> None:
        self.asked.append(" ".join(map(str, (what, *about))))
        if what in self.failing:
            raise self.failing[what]

    def _vm(self, node: str, vmid: int) -> VmFacts:
        if vmid in self.vanished:
            raise NotThere(f"VM {vmid}", "Configuration file does not exist", status=500)
        return next(found for found in self.vms if (found.node, found.vmid) == (node, vmid))

    def resources(self) -> Resources:
        self._ask("resources")
        listed = [
            VmRow(found.vmid, found.node, "" if found.vmid in self.nameless else found.config.name)
            for found in self.vms
        ]
        unreachable = [replace(row, name="") for rows in self.offline.values() for row in rows]
        return Resources((*listed, *unreachable, *self.containers), self.pools)

    def offline_vms(self, node: str) -> tuple[VmRow, ...]:
        self._ask("offline_vms", node)
        return tuple(row for row in self.offline[node] if row.vmid not in self.vanished)

    def vm(self, node: str, vmid: int) -> VmFacts:
        return VmFacts(node, vmid, self.vm_status(node, vmid), self.vm_config(node, vmid))

    def vm_status(self, node: str, vmid: int) -> VmStatus:
        self._ask("vm_status", node, vmid)
        return self._vm(node, vmid).status

    def vm_config(self, node: str, vmid: int, *, is_current: bool = False) -> VmConfig:
        self._ask("present_config" if is_current else "vm_config", node, vmid)
        if node in self.offline:
            raise Unreachable(f"node {node}", "no answer")
        return VmConfig({**self._vm(node, vmid).config.values, **(self.until_start if is_current else {})}, "d1")

    def sees_all_vms(self) -> bool:
        self._ask("sees_all_vms")
        return self.is_seeing_all

    def host(self, node: str) -> HostStatus:
        self._ask("host", node)
        return replace(HOST, uptime_s=self.uptime_s)

    def host_time(self, node: str) -> int:
        self._ask("host_time", node)
        return NOW + self.ahead_s

    def tasks(
        self, node: str, *, vmid: int | None = None, kind: str = "", limit: int = 50, is_active: bool = False
    ) -> tuple[TaskRow, ...]:
        self._ask("active_tasks" if is_active else "tasks", node, vmid)
        rows = self.active if is_active else self.task_rows
        about = {"", *(row.vmid for row in rows)} if vmid is None else {"", str(vmid)}
        return tuple(row for row in rows if kind in ("", row.kind) and row.vmid in about)[:limit]

    def task_log(self, node: str, upid: str) -> tuple[str, ...]:
        self._ask("task_log", node, upid)
        return self.task_logs.get(upid, ())

    def has_snapshots(self, node: str, vmid: int) -> bool:
        self._ask("has_snapshots", node, vmid)
        return False

    def firewall_settings(self, node: str, vmid: int) -> tuple[str, ...]:
        self._ask("own_firewall", node, vmid)
        return ()

    def vm_acl_paths(self, vmid: int) -> tuple[str, ...]:
        self._ask("vm_acl_paths", vmid)
        return ()

    def replication_jobs(self, node: str, vmid: int) -> tuple[str, ...]:
        self._ask("replication_jobs", node, vmid)
        return ()

    def list_vm_disks(self, node: str, storage: str, vmid: int) -> tuple[VolumeRow, ...]:
        """Every disk is where its VM's config says."""
        self._ask("disks_of_vm", node, vmid)
        volumes = [drive.volume for drive in self._vm(node, vmid).config.drives]
        return tuple(VolumeRow(volume, "images", 0, vmid) for volume in volumes if volume.startswith(f"{storage}:"))

    def storages(self, node: str) -> tuple[()]:
        self._ask("storages", node)
        return ()

    missing_disks = ProxmoxQueries.missing_disks
