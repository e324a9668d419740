"""Removes SSH overhead that adds nothing to a scenario: empty packets, logging and repeated queries."""

from __future__ import annotations

import hashlib
import os
import subprocess
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock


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
    """Return a subprocess.run that caches the output of `ssh -G` without an ssh_config, which every login needs."""

    def remembered(command: Any, *words: Any, **options: Any) -> Any:
        if not (isinstance(command, list) and command[:5] == ["ssh", "-G", "-T", "-F", "none"]):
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
