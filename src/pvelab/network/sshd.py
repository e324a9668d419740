"""An SSH server for any emulated machine, with public key logins, commands and forwarding."""

from __future__ import annotations

import asyncio
import contextvars
import os
import re
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from errno import ECONNREFUSED, EPIPE
from functools import lru_cache
from typing import Any

import asyncssh

from pvelab.clock import in_background
from pvelab.network.machines import Account, Executed, Input, Machine, Output
from pvelab.proxmox import workers
from pvelab.proxmox.state import Action
from pvelab.shell.command_line import Terminal, collect
from pvelab.shell.prompt import converse, with_carriage_returns

SSH_PORT = 2222
_WINDOW_BYTES = 8 << 20
_PACKET_BYTES = 256 << 10
_WAITING_CONNECTIONS = 256
_READ_BYTES = 1 << 20
_LOCALE = re.compile(r"^(?:(?:LANG|LC_MESSAGES)=\S* )+")
"""The language settings before a command. They are executed, but faults and the request log do not see them."""
PVESH_READER = "PVE::CLI::pvesh"
"""Identifies the program that preloads pvesh. Faults and the request log see its requests instead of the program."""
UNTOUCHED = Action()
_NO_PROMPT = b"the machines of the lab have no prompt: give ssh a command or a terminal\n"


@lru_cache(maxsize=256)
def _read_key(private_key: bytes) -> asyncssh.SSHKey:
    return asyncssh.import_private_key(private_key)


async def _let_through(_machine: Machine, _user: str, _command_line: str) -> Action | None:
    return None


async def _reach_nobody(_machine: Machine, _host: str, _port: int) -> tuple[str, int]:
    raise ConnectionRefusedError(ECONNREFUSED, os.strerror(ECONNREFUSED))


@dataclass(frozen=True, slots=True)
class SshRequest:
    """One command line as it was received and how it ended; exit_code is None when the client never learned it."""

    machine: Machine
    user: str
    command_line: str
    executed: tuple[Executed, ...]
    exit_code: int | None


@dataclass(slots=True)
class SshHooks:
    """Hooks for injecting faults, logging command lines, and resolving the targets of `ssh -J` and `-L`.

    `connect` gets the address and port that a client asks for and returns those to connect to. Raises OSError.
    """

    intercept: Callable[[Machine, str, str], Awaitable[Action | None]] = _let_through
    record: Callable[[SshRequest], None] = lambda _: None
    connect: Callable[[Machine, str, int], Awaitable[tuple[str, int]]] = _reach_nobody


class SshServer:
    """The SSH server of one machine. `machine` is called for each connection, so the machine can be replaced."""

    def __init__(self, machine: Callable[[], Machine], hooks: SshHooks) -> None:
        self.machine = machine
        self.hooks = hooks
        self.connections: set[asyncssh.SSHServerConnection] = set()
        self.is_shut = False
        """Whether all logins are rejected, including those in progress."""
        self._running: set[asyncio.Task[None]] = set()
        self._acceptor: asyncssh.SSHAcceptor | None = None

    async def listen(self, private_key: bytes, address: str, port: int) -> None:
        """Accept connections under a host key. Raises OSError."""
        self.is_shut = False
        self._acceptor = await asyncssh.listen(
            address,
            port,
            server_factory=lambda: _Login(self),
            server_host_keys=[_read_key(private_key)],
            session_factory=self._run,
            encoding=None,
            line_editor=False,
            agent_forwarding=False,
            x11_forwarding=False,
            gss_host=None,
            compression_algs=None,
            window=_WINDOW_BYTES,
            max_pktsize=_PACKET_BYTES,
            backlog=_WAITING_CONNECTIONS,
            reuse_address=True,
        )

    def use_host_key(self, private_key: bytes) -> None:
        """Show another host key from the next connection on, as after a restart of sshd."""
        if self._acceptor:
            self._acceptor.update(server_host_keys=[asyncssh.import_private_key(private_key)])

    def cut(self) -> None:
        """In one moment stop listening and cut every connection, as a power cut does; commands that run are killed."""
        self.is_shut = True
        if self._acceptor:
            self._acceptor.close()
        for connection in list(self.connections):
            connection.abort()
        self.kill_commands()

    def kill_commands(self) -> None:
        """End every command that runs, those included whose clients have gone."""
        for command in list(self._running):
            command.cancel()

    async def close(self) -> None:
        """Stop listening and cut every connection."""
        self.cut()
        acceptor, self._acceptor = self._acceptor, None
        if acceptor:
            await acceptor.wait_closed()

    async def _run(
        self,
        stdin: asyncssh.SSHReader[bytes],
        stdout: asyncssh.SSHWriter[bytes],
        stderr: asyncssh.SSHWriter[bytes],
    ) -> None:
        channel = stdout.channel
        user = str(stdout.get_extra_info("username"))
        connection = stdout.get_extra_info("connection")
        streams = Streams(_FromClient(stdin), _to_client(stdout), _to_client(stderr))
        if isinstance(channel, asyncssh.SSHServerChannel) and channel.get_terminal_type() is not None:
            screen = with_carriage_returns(streams.out)
            streams = Streams(streams.stdin, screen, screen, is_terminal=True)
        command = _Command(self, user, channel.get_command() or "", connection.abort)
        is_killed = await self._finish(command, streams, channel.wait_closed())
        if command.is_cut:
            command.cut()
        elif isinstance(channel, asyncssh.SSHServerChannel) and not channel.is_closing():
            if is_killed:
                channel.exit_with_signal("KILL")
            else:
                channel.exit(command.exit_code)

    async def _finish(self, command: _Command, streams: Streams, closed: Coroutine[Any, Any, None]) -> bool:
        """Run a command to its end, and return whether it was killed.

        If the client disconnects, the command keeps running with its input closed and its output unread. A real sshd
        does the same for a command without a terminal.
        """
        context = contextvars.copy_context()
        work = asyncio.get_running_loop().create_task(command.run(streams), context=context)
        self._running.add(work)
        work.add_done_callback(self._running.discard)
        gone = asyncio.create_task(closed)
        try:
            await asyncio.wait((work, gone), return_when=asyncio.FIRST_COMPLETED)
            if command.hangs:
                work.cancel()
            if not work.done():
                context.run(in_background.set, True)
                await asyncio.wait((work,))
        finally:
            gone.cancel()
            work.cancel()
        if not work.cancelled():
            work.result()
        return work.cancelled()


class _Command:
    """One command line in execution; `abort` is the end of its client's connection."""

    def __init__(self, server: SshServer, user: str, text: str, abort: Callable[[], None]) -> None:
        self._server = server
        self._hooks = SshHooks() if PVESH_READER in text else server.hooks
        self._machine = server.machine()
        self._user = user
        self._text = text
        self._logged = _LOCALE.sub("", text)
        self._abort = abort
        self._action = UNTOUCHED
        self._is_over = False
        self.exit_code = 255

    @property
    def is_cut(self) -> bool:
        """Does a fault cut the connection?"""
        return self._action.kind in ("reset", "reset-after", "drop")

    @property
    def hangs(self) -> bool:
        """Does a fault keep it from ever being run?"""
        return self._action.kind == "hang"

    def cut(self) -> None:
        """Cut the connection, once."""
        if not self._is_over:
            self._is_over = True
            self._action.when_cut()
            self._abort()

    async def run_nested(self, user: str, text: str, streams: Streams) -> int | None:
        """Run another command line on the same connection. Return its exit code, or None if a fault cut it off."""
        nested = _Command(self._server, user, text, self._abort)
        await nested.run(streams)
        if nested.is_cut:
            nested.cut()
            return None
        return nested.exit_code

    async def run(self, streams: Streams) -> None:
        """Run it, or what a fault puts in its place."""
        _current.set(self)
        action = self._action = await self._hooks.intercept(self._machine, self._user, self._logged) or UNTOUCHED
        streams = _cut_short(streams, self.cut) if action.kind == "drop" else streams
        held = bytearray()
        out = collect(held) if action.kind in ("half", "altered") else streams.out
        terminal = Terminal(self._machine, self._user, streams.stdin, out, streams.err)
        learned: int | None = None
        try:
            if action.delay_s:
                await self._machine.clock.sleep(action.delay_s)
            if action.kind == "hang":
                await asyncio.Event().wait()
            elif action.kind == "answer":
                self.exit_code = action.status
                await streams.err(action.reason.encode() + b"\n")
            elif action.kind == "delegated" and action.delegate:
                ended = await asyncio.to_thread(action.delegate, await streams.stdin.read())
                self.exit_code = ended.returncode
                await streams.out(ended.stdout)
                await streams.err(ended.stderr)
            elif streams.is_terminal and not self._text:
                self.exit_code = await converse(terminal)
            elif not self._text:
                self.exit_code = 1
                await streams.err(_NO_PROMPT)
            elif action.kind != "reset":
                with workers.with_task_fault(action.task_fault):
                    self.exit_code = await terminal.run(self._text)
                if out is not streams.out:
                    await streams.out(action.altered(bytes(held)))
            learned = None if self.is_cut else self.exit_code
        except BrokenPipeError:
            learned = None
        finally:
            executed = tuple(terminal.executed)
            self._hooks.record(SshRequest(self._machine, self._user, self._logged, executed, learned))


_current: contextvars.ContextVar[_Command] = contextvars.ContextVar("current_command")


async def run_nested(user: str, text: str, streams: Streams) -> int | None:
    """From within a command, run a command line as if the client had sent it. See `_Command.run_nested`."""
    return await _current.get().run_nested(user, text, streams)


MAX_AUTH_TRIES = 6


class _Login(asyncssh.SSHServer):
    """Decides who may log in."""

    def __init__(self, server: SshServer) -> None:
        self._server = server
        self._connection: asyncssh.SSHServerConnection | None = None
        self._refused_keys = 0

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        self._connection = conn
        self._server.connections.add(conn)
        if self._server.is_shut:
            conn.abort()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        if self._connection:
            self._server.connections.discard(self._connection)

    def begin_auth(self, username: str) -> bool:
        del username
        return True

    def public_key_auth_supported(self) -> bool:
        return True

    def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        machine = self._server.machine()
        account = machine.accounts.get(username)
        assert self._connection is not None
        # paramiko requests the service again before each key. sshd allows that, and asyncssh has no option for it.
        self._connection._next_service = b"ssh-userauth"
        if account is not None and _is_authorized(machine, account, key):
            return True
        self._refused_keys += 1
        if self._refused_keys == MAX_AUTH_TRIES:
            raise asyncssh.ProtocolError("Too many authentication failures")
        return False

    def connection_requested(
        self, dest_host: str, dest_port: int, orig_host: str, orig_port: int
    ) -> Awaitable[asyncssh.SSHTCPSession[bytes]]:
        del orig_host, orig_port
        return self._forward(dest_host, dest_port)

    async def _forward(self, host: str, port: int) -> Any:
        """Connect to another machine on behalf of the client, as sshd allows it by default."""
        try:
            address = await self._server.hooks.connect(self._server.machine(), host, port)
            _, peer = await asyncio.get_running_loop().create_connection(asyncssh.SSHForwarder, *address)
        except PermissionError as forbidden:
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_ADMINISTRATIVELY_PROHIBITED, "open failed") from forbidden
        except OSError as failed:
            reason = os.strerror(failed.errno) if failed.errno else str(failed)
            raise asyncssh.ChannelOpenError(asyncssh.OPEN_CONNECT_FAILED, reason) from failed
        return asyncssh.SSHForwarder(peer)


def _is_authorized(machine: Machine, account: Account, key: asyncssh.SSHKey) -> bool:
    """Like sshd with StrictModes, ignores a file that others may write to."""
    offered = key.export_public_key("openssh").split()[1].decode()
    lines = list(account.authorized_keys)
    with suppress(OSError):
        path = f"{account.home}/.ssh/authorized_keys"
        file = machine.files.entry(path)
        if file.owner in ("root", account.name) and not file.mode & 0o022:
            lines += machine.files.read(path).decode().splitlines()
    return any(offered == _key_in(line) for line in lines)


def _key_in(line: str) -> str:
    """The key of a line; what follows it is a comment. In base64 each begins with the length of its type's name."""
    return next((word for word in line.split() if word.startswith("AAAA")), "")


# --- the streams of a command ---


@dataclass(frozen=True, slots=True)
class Streams:
    """What a command reads and writes."""

    stdin: Input
    out: Output
    err: Output
    is_terminal: bool = False


class _FromClient(Input):
    """The client's input stream, with backpressure. It ends when the client disconnects."""

    def __init__(self, reader: asyncssh.SSHReader[bytes]) -> None:
        self._reader = reader

    async def chunk(self) -> bytes:
        """The next piece; empty at the end, and when the client is gone."""
        while True:
            try:
                return await self._reader.read(_READ_BYTES)
            except asyncssh.TerminalSizeChanged:
                continue
            except asyncssh.Error:
                return b""


def _to_client(writer: asyncssh.SSHWriter[bytes]) -> Output:
    """Output to the client, which is waited for when it does not read."""

    async def write(data: bytes) -> None:
        try:
            writer.write(data)
            await writer.drain()
        except asyncssh.Error as lost:
            raise _broken_pipe() from lost

    return write


def _cut_short(whole: Streams, cut: Callable[[], None]) -> Streams:
    """Streams that end in the middle of the first piece read or written; `cut` ends the connection."""
    is_over = asyncio.Event()

    def half(piece: bytes) -> bytes:
        is_over.set()
        return piece[: len(piece) // 2]

    class Short(Input):
        async def chunk(self) -> bytes:
            if is_over.is_set():
                return b""
            piece = half(await whole.stdin.chunk())
            cut()
            return piece

    def short(write: Output) -> Output:
        async def begin(data: bytes) -> None:
            if is_over.is_set():
                raise _broken_pipe()
            await write(half(data))
            cut()

        return begin

    return Streams(Short(), short(whole.out), short(whole.err))


def _broken_pipe() -> BrokenPipeError:
    return BrokenPipeError(EPIPE, os.strerror(EPIPE))
