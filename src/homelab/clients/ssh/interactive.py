"""Hands the user's terminal to the program ssh."""

from __future__ import annotations

import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from homelab.clients.ssh.connect import Machine
from homelab.clients.ssh.host_keys import SSH_PORT, HostKey
from homelab.clients.ssh.openssh import config_options
from homelab.errors import Unreachable

ALIAS = "homelab-vm"
"""The machine's name in the known_hosts file of one session."""
KILLED_BY_SIGNAL = 128


def run(machine: Machine, key: HostKey, command: Sequence[str], home: Path) -> int:
    """Run the command on a machine with this host key, or without one a shell; returns the exit code of ssh.

    `home` holds .ssh. Raises Unreachable if ssh cannot be started.
    """
    with tempfile.NamedTemporaryFile("w", prefix="homelab-known-hosts-") as known_hosts:
        known_hosts.write(f"{ALIAS} {key}\n")
        known_hosts.flush()
        options = _options(machine, known_hosts.name, is_terminal=os.isatty(0) and os.isatty(1))
        try:
            ssh = ["ssh", *config_options(home), *options, "--", machine.host, *command]
            with _ctrl_c_left_to_ssh():
                code = subprocess.run(ssh, check=False).returncode
        except (OSError, KeyError) as error:
            why = f"ssh cannot be started ({getattr(error, 'strerror', 'this user is not in /etc/passwd')})"
            raise Unreachable(f"SSH to {machine.where}", why, "install OpenSSH's client") from error
    return code if code >= 0 else KILLED_BY_SIGNAL - code


@contextmanager
def _ctrl_c_left_to_ssh() -> Iterator[None]:
    """The terminal sends it to ssh too, whose end is waited for. Main thread only; SIG_IGN would be inherited."""
    before = signal.getsignal(signal.SIGINT)
    if before is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, lambda *_: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, before)


def _options(machine: Machine, known_hosts: str, *, is_terminal: bool) -> list[str]:
    """On a terminal a command gets one too, as `top` and `less` need it."""
    settings = [
        f"HostKeyAlias={ALIAS}",
        f'UserKnownHostsFile="{known_hosts}"',
        "StrictHostKeyChecking=yes",
        "CheckHostIP=no",
        "LogLevel=ERROR",
        *([f"User={machine.user}"] if machine.user else []),
        *([f"Port={machine.port}"] if machine.port != SSH_PORT else []),
    ]
    key = ["-i", str(machine.key_path), "-oIdentitiesOnly=yes"] if machine.key_path else []
    return [*(f"-o{setting}" for setting in settings), *key, *(["-t"] if is_terminal else [])]
