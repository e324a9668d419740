"""Connects homelab's k3s code to the real kubectl, without SSH or the emulator."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from types import SimpleNamespace
from typing import Any, cast

from homelab.clients.ssh.shell import CommandResult
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.model import K3sNode
from real_kubernetes.control_plane import ControlPlane
from real_kubernetes.waiting import PATIENCE_S


class LocalServer:
    """Acts as both the pool of servers and the shell of its only server. It keeps the result of every command."""

    where = "the server"
    ssh_command = "ssh server"
    config = SimpleNamespace(is_join_wanted=True)

    def __init__(self, plane: ControlPlane, *, is_patient: bool = True) -> None:
        """If `is_patient`, kubectl gets a longer request timeout than homelab asks for, to suit a slow machine."""
        self.server = K3sServer(cast(Any, self), "127.0.0.1")
        self.results: list[tuple[str, CommandResult]] = []
        self._plane = plane
        self._extra_options = [f"--request-timeout={PATIENCE_S}s"] if is_patient else []

    def ask(self, request: Callable[[K3sServer], Any]) -> Any:
        return request(self.server)

    def nodes(self) -> tuple[K3sNode, ...]:
        return self.server.nodes()

    def run(self, command: Sequence[str], *, stdin: bytes = b"", **_options: Any) -> CommandResult:
        """Run kubectl to its end, without the time limit that a real shell puts on a command."""
        if command[0] == "date":
            return CommandResult(0, str(int(time.time())), "")
        arguments = command[command.index("kubectl") + 1 :]
        done = self._plane.kubectl([*arguments, *self._extra_options], stdin)
        result = CommandResult(done.returncode, done.stdout.decode(), done.stderr.decode(), done.stdout)
        self.results.append((arguments[0], result))
        return result

    def last_result(self, verb: str) -> CommandResult:
        """Return the result of the latest kubectl command with this verb."""
        return dict(self.results)[verb]
