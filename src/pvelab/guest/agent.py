"""The QEMU guest agent."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from pvelab.guest.network import links
from pvelab.guest.ubuntu import AGENT_UNIT
from pvelab.network.machines import AgentError, Process
from pvelab.shell.command_line import Result, find_program, run_argv

if TYPE_CHECKING:
    from pvelab.guest.disks import Plugged
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.iproute import Link
    from pvelab.shell.files import Usage

_FIRST_PID = 1400
_RECOVERY_S = 10.0
"""A thawed node is not Ready before the kubelet's next status update."""
_TRUNCATED_BYTES = 16 << 20
_AS_PERL_SHOWS = "latin-1"
"""Proxmox treats each byte as one character."""
_STATISTICS = ("rx-bytes", "rx-dropped", "rx-errs", "rx-packets", "tx-bytes", "tx-dropped", "tx-errs", "tx-packets")


@dataclass(slots=True, eq=False)
class Agent:
    """The agent during one boot. The commands that it starts are identified by their process IDs."""

    guest: GuestMachine
    _running: dict[int, asyncio.Task[Result]] = field(default_factory=dict)
    _pids: itertools.count[int] = field(default_factory=lambda: itertools.count(_FIRST_PID))

    @property
    def answers(self) -> bool:
        """Whether the agent is installed and started, and its machine is running."""
        unit = self.guest.systemd.units.get(AGENT_UNIT)
        return unit is not None and unit.active == "active" and not self.guest.is_paused

    def ask(self, command: str, params: Mapping[str, Any]) -> Any:
        """Carry out one command. Raises AgentError."""
        if self.guest.is_frozen and command not in ("ping", "fsfreeze-status", "fsfreeze-thaw"):
            raise AgentError(
                f"Command guest-{command} has been disabled: the command is not allowed", "CommandNotFound"
            )
        match command:
            case "fsfreeze-status":
                return "frozen" if self.guest.is_frozen else "thawed"
            case "fsfreeze-thaw":
                return self._thaw()
            case "ping":
                return {}
            case "shutdown":
                return None
            case "network-get-interfaces":
                return [_interface(part) for link in links(self.guest) for part in _split_aliases(link)]
            case "get-fsinfo":
                points = ["/", *(mount.point for mount in self.guest.files.mounts)]
                usages = {point: self.guest.files.usage(point) for point in points}
                disks = self.guest.devices.disks
                return [_file_system(point, one, disks) for point, one in usages.items() if one.mounted.kind == "ext4"]
            case "exec":
                return self._execute([str(word) for word in params["command"]], str(params.get("input-data", "")))
            case "exec-status":
                return self._status(int(params["pid"]))
            case "file-read":
                return self._read(str(params["file"]))
        raise AgentError(f"The command guest-{command} has not been found", "CommandNotFound")

    def _thaw(self) -> int:
        """Return the number of file systems that were frozen."""
        if not self.guest.is_frozen:
            return 0
        self.guest.release_disks(_RECOVERY_S)
        return len(self.ask("get-fsinfo", {}))

    def _execute(self, argv: list[str], stdin: str) -> Any:
        """Start a program; its output is kept until it is asked for."""
        if not find_program(Process(self.guest, argv), argv[0]):
            raise AgentError(f"Failed to execute child process “{argv[0]}” (No such file or directory)")
        pid = next(self._pids)
        self._running[pid] = self.guest.background(run_argv(self.guest, "root", argv, stdin.encode()))
        return {"pid": pid}

    def _status(self, pid: int) -> Any:
        """Return a program's result, and forget it once it is reported.

        Source: QEMU 8.2, qga/commands.c. If output is truncated, the field for that is present, but false.
        """
        if pid not in self._running:
            raise AgentError("PID ld does not exist")
        if not self._running[pid].done():
            return {"exited": 0}
        result = self._running.pop(pid).result()
        found: dict[str, Any] = {"exited": 1, "exitcode": result.exit_code}
        for name, data in (("out", result.out), ("err", result.err)):
            if data:
                found[f"{name}-data"] = data[:_TRUNCATED_BYTES].decode(_AS_PERL_SHOWS)
            if len(data) > _TRUNCATED_BYTES:
                found[f"{name}-truncated"] = 0
        return found

    def _read(self, path: str) -> Any:
        """Source: qemu-server, PVE/API2/Qemu/Agent.pm."""
        try:
            data = self.guest.files.read(path)
        except OSError as failed:
            raise AgentError(f"failed to open file '{path}' (mode: 'r'): {failed.strerror}") from failed
        found = {"bytes-read": len(data[:_TRUNCATED_BYTES]), "content": data[:_TRUNCATED_BYTES].decode(_AS_PERL_SHOWS)}
        return found | ({"truncated": 1} if len(data) >= _TRUNCATED_BYTES else {})


def _file_system(point: str, usage: Usage, disks: Mapping[str, Plugged]) -> dict[str, Any]:
    """Source: QEMU 8.2, qga/qapi-schema.json, GuestFilesystemInfo. Only a SCSI disk has an address here."""
    name = usage.mounted.device.rpartition("/")[2]
    disk = disks.get(name.rstrip("0123456789"))
    address = [{"bus-type": "scsi", "bus": 0, "target": 0, "unit": disk.number}] if disk and disk.bus == "scsi" else []
    sizes = {"used-bytes": usage.used_bytes, "total-bytes": usage.total_bytes}
    return {"name": name, "mountpoint": point, "type": usage.mounted.kind, "disk": address, **sizes}


def _split_aliases(link: Link) -> list[Link]:
    """Return the link and one for each address label, because getifaddrs(3) reports a label as an interface."""
    labels = dict.fromkeys(("", *(one.label for one in link.addresses)))
    return [
        replace(link, name=label or link.name, addresses=tuple(one for one in link.addresses if one.label == label))
        for label in labels
    ]


def _interface(link: Link) -> dict[str, Any]:
    shown: dict[str, Any] = {
        "name": link.name,
        "hardware-address": link.mac,
        "statistics": dict.fromkeys(_STATISTICS, 0),
    }
    if link.addresses:
        shown["ip-addresses"] = [
            {"ip-address": one.local, "ip-address-type": "ipv6" if ":" in one.local else "ipv4", "prefix": one.prefix}
            for one in link.addresses
        ]
    return shown
