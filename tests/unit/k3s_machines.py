"""A fake k3s cluster on machines that are not VMs in `.env`, and the context of a run that reaches it over SSH."""

import base64
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.shell import CommandResult
from homelab.context import Context
from homelab.errors import Unreachable
from homelab.k3s_manager.cluster.parsers import CONTROL_PLANE
from homelab.state.journal import Journal
from support.changes import replace
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import CONFIG
from unit.contexts import context

OLD = "v1.34.1+k3s1"
PATCH = "v1.34.2+k3s1"
CA = f"-----BEGIN CERTIFICATE-----\n{base64.b64encode(b'the CA').decode()}\n-----END CERTIFICATE-----\n"


class Machine(FakeShell):
    """A k3s node. `answers` has results for commands that contain a text, and any unknown command fails the test."""

    def __init__(self, cluster: "Cluster", name: str, address: str, unit: str) -> None:
        super().__init__(self._answer, name)
        self.machine = SshTarget(address, user="ubuntu")
        self.cluster = cluster
        self.name = name
        self.uuid = f"uuid-of-{name}"
        self.unit = unit
        self.running = OLD
        self.installed = OLD
        self.is_ready = True
        self.is_cordoned = False
        self.is_reachable = True
        self.answers: dict[str, CommandResult] = {}

    def connect(self) -> None:
        if not self.is_reachable:
            raise Unreachable(f"SSH to {self.machine.host}", "no route to host", "Check that it is powered on.")

    def connect_or_retry(self) -> None:
        self.connect()

    def as_node(self) -> dict[str, object]:
        return {
            "metadata": {"name": self.name, "labels": {CONTROL_PLANE: "true"} if self.unit == "k3s" else {}},
            "spec": {"unschedulable": self.is_cordoned},
            "status": {
                "conditions": [{"type": "Ready", "status": str(self.is_ready)}],
                "addresses": [{"type": "InternalIP", "address": self.machine.host}],
                "nodeInfo": {"systemUUID": self.uuid, "kubeletVersion": self.running},
            },
        }

    def _answer(self, line: str, _stdin: bytes) -> CommandResult:
        self.connect()
        usual = {
            "/cacerts": done(CA),
            "get nodes": done(json.dumps({"items": [machine.as_node() for machine in self.cluster.machines]})),
            "get namespace": done("uid"),
            "kubectl get": done('{"items": []}'),
            "k3s --version": done(f"k3s version {self.installed} (abcdef)"),
            "LoadState": done(f"Id={self.unit}.service\nLoadState=loaded\nActiveState=active\n"),
            "ExecStart": done(exit_code=1),
            "InvocationID": done("first-start\n"),
            "ls -d /usr/local/bin/k3s": done(),
            "/etc/rancher/k3s/": done(),
        }
        for text, result in (*self.answers.items(), *usual.items()):
            if text in line:
                return result
        raise AssertionError(f"{self.name} got an unexpected command: {line}")


class Cluster:
    """A server with SQLite, and an agent."""

    def __init__(self) -> None:
        self.server = Machine(self, "server", "192.0.2.10", "k3s")
        self.agent = Machine(self, "agent", "192.0.2.11", "k3s-agent")
        self.machines = [self.server, self.agent]

    def open_context(self, state_dir: Path, *, is_dry_run: bool = False, **k3s: Any) -> Context:
        """Return a context whose Proxmox has no VMs. `k3s` overrides fields of the k3s settings."""
        by_address = {machine.machine.host: machine for machine in self.machines}
        shells = SimpleNamespace(server=lambda address, *_, **__: by_address[address])
        settings = replace(CONFIG.k3s, **{"existing_servers": (self.server.machine.host,)} | k3s)
        clock = SteppingClock()
        pve = Mock(listed_vms=(), **{"cluster_vms.return_value": []})
        usual = context(pve, config=replace(CONFIG, k3s=settings), shells=shells, state_dir=state_dir, clock=clock)
        journal = Journal(state_dir / "journal.jsonl", clock, is_read_only=is_dry_run)
        return replace(usual, journal=journal, cluster_lock=Mock())
