"""Emulated k3s in a real guest: the responses to image/k3s when it runs there, and a server's open ports."""

from __future__ import annotations

import asyncio
import json
import posixpath
import socket
import ssl
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from aiohttp import web

from pvelab.guest.machine import GuestMachine
from pvelab.guest.systemd import Program
from pvelab.k3s.clusters import Endpoint
from pvelab.k3s.endpoint import K3sServing
from pvelab.k3s.service import k3s_program
from pvelab.network.listener import RunningServer
from pvelab.shell.command_line import run_argv

_ETCD_PORTS = (2379, 2380)
_EXEC_FAILED = 203
_TLS_DIR = "/var/lib/rancher/k3s/server/tls"
FLANNEL_S = 10.0
"""flannel writes its subnet file some time after k3s has reported that it is ready."""


@dataclass(eq=False)
class K3sProcess:
    """The equivalent of pvelab.guest.systemd.Run for a k3s process in a real guest."""

    guest: GuestMachine
    argv: list[str]
    env: dict[str, str]
    writer: asyncio.StreamWriter
    is_current: bool = True

    def after(self, delay_s: float, callback: Callable[[], None]) -> None:
        self.guest.after(delay_s, lambda: callback() if self.is_current else None)

    def log(self, text: str) -> None:
        self.tell(out=f"{text}\n".encode().hex())

    def ready(self) -> None:
        self.tell(ready=True)
        files = self.guest.files
        self.after(FLANNEL_S, lambda: files.provide("/run/flannel/subnet.env"))
        # A real curl needs a certificate that the API accepts, with its key.
        if self.argv[1:2] == ["server"] and files.is_folder(_TLS_DIR):
            admin = self.guest.surroundings.clusters.endpoints[self.guest.address].authorities.admin
            files.provide(f"{_TLS_DIR}/client-admin.crt", admin.certificate_pem, mode=0o644)
            files.provide(f"{_TLS_DIR}/client-admin.key", admin.key_pem, mode=0o600)

    def exited(self, status: int) -> None:
        self.is_current = False
        self.tell(exit=status)

    def tell(self, **what: object) -> None:
        if not self.writer.is_closing():
            self.writer.write(json.dumps(what).encode() + b"\n")


@dataclass(eq=False)
class K3sPlayer:
    """Emulates every k3s process that starts in one guest."""

    guest: GuestMachine
    services: dict[K3sProcess, Program] = field(default_factory=dict)
    connections: list[asyncio.StreamWriter] = field(default_factory=list)

    async def play(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Emulate one process until it exits."""
        self.connections.append(writer)
        with closing(writer), suppress(ConnectionError):
            if not (line := await reader.readline()):
                return
            asked = json.loads(line)
            process = K3sProcess(self.guest, asked["argv"], asked["env"], writer)
            if "NOTIFY_SOCKET" in process.env:
                await self.serve(process, reader)
                return
            path, *words = process.argv
            variables = [f"{name}={value}" for name, value in process.env.items() if name.startswith(("K3S_", "KUBE"))]
            argv = ["env", *variables, posixpath.basename(path), *words]
            done = await run_argv(self.guest, asked["user"], argv, bytes.fromhex(asked["stdin"]))
            process.tell(out=done.out.hex(), err=done.err.hex(), exit=done.exit_code)

    def hang_up(self) -> None:
        """The guest has lost power, so a command that is under way never ends and closes its connection."""
        for writer in self.connections:
            writer.close()

    def stop(self, process: K3sProcess) -> None:
        """A service has ended."""
        process.is_current = False
        if program := self.services.pop(process, None):
            program.stop()

    async def serve(self, process: K3sProcess, reader: asyncio.StreamReader) -> None:
        program = k3s_program(process)
        if program is None:
            process.exited(_EXEC_FAILED)
            return
        self.services[process] = program
        program.start()
        try:
            await reader.read()
        finally:
            self.stop(process)


@dataclass(frozen=True)
class RealServing(K3sServing):
    """Serves in the guest's own network. `listen` gives a socket at an address and port. Raises OSError."""

    listen: Callable[[str, int], socket.socket]

    async def __call__(self, endpoint: Endpoint, address: str, port: int) -> RunningServer:
        """Also open the etcd ports, with no service behind them, because real guests probe them."""
        api = await super().__call__(endpoint, address, port)
        sockets = [self.listen(address, one) for one in _ETCD_PORTS if endpoint.cluster.has_etcd]
        return _Ports(api, [await asyncio.start_server(lambda _, writer: writer.close(), sock=one) for one in sockets])

    def _site(self, runner: web.AppRunner, address: str, port: int, context: ssl.SSLContext) -> web.BaseSite:
        return web.SockSite(runner, self.listen(address, port), ssl_context=context)

    def _is_local(self, request: web.Request, address: str) -> bool:
        reached = request.transport.get_extra_info("sockname")[0] if request.transport else ""
        return request.remote in (address, reached)


@dataclass(frozen=True)
class _Ports:
    api: RunningServer
    etcd: list[asyncio.Server]

    async def close(self) -> None:
        for one in self.etcd:
            one.close()
        await self.api.close()
