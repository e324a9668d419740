"""Removes SSH overhead that adds nothing to a scenario: empty packets, logging and repeated queries."""

from __future__ import annotations

import hashlib
import os
import subprocess
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest import mock

ACCEPTS_NEW_KEYS = "Host *\n  StrictHostKeyChecking accept-new\n"
"""An ssh_config under which a run can log in to machines that it has never seen."""


def leave_packets_unlogged() -> None:
    """Disable asyncssh's packet logging, which is never read and costs as much as the encryption."""
    from asyncssh.logging import SSHLogger
    from asyncssh.packet import SSHPacketLogger

    mock.patch.object(SSHPacketLogger, "_log_packet", lambda *_: None).start()
    mock.patch.object(SSHLogger, "info", lambda *_, **__: None).start()
    mock.patch.object(SSHLogger, "debug1", lambda *_, **__: None).start()


def leave_empty_packets_unsent() -> None:
    """asyncssh sends SSH_MSG_IGNORE before every packet, which doubles the work of both sides; OpenSSH does not."""
    from asyncssh.connection import SSHConnection
    from asyncssh.constants import MSG_IGNORE

    send = SSHConnection.send_packet

    def send_packet(connection: SSHConnection, kind: int, *parts: bytes, **more: Any) -> None:
        if kind != MSG_IGNORE:
            send(connection, kind, *parts, **more)

    mock.patch.object(SSHConnection, "send_packet", send_packet).start()


def asking_ssh_once(run: Callable[..., Any], folder: Path) -> Callable[..., Any]:
    """Return a subprocess.run that caches the output of `ssh -G` for trivial configurations. Every login needs it."""

    def remembered(command: Any, *words: Any, **options: Any) -> Any:
        if not (isinstance(command, list) and command[:4] == ["ssh", "-G", "-T", "-F"] and _is_trivial(command[4])):
            return run(command, *words, **options)
        file = folder / hashlib.sha256(repr((command, os.environ.get("PATH"))).encode()).hexdigest()
        if file.exists():
            return subprocess.CompletedProcess(command, 0, file.read_text(), "")
        said = run(command, *words, **options)
        if said.returncode == 0:
            part = file.with_suffix(f".{threading.get_native_id()}")
            part.write_text(said.stdout)
            part.replace(file)
        return said

    return remembered


def _is_trivial(config: str) -> bool:
    """Return whether this argument of `ssh -F` is no file, or one with only ACCEPTS_NEW_KEYS."""
    with suppress(OSError):
        return config == "none" or Path(config).read_bytes() == ACCEPTS_NEW_KEYS.encode()
    return False
