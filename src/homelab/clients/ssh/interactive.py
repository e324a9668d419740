"""Runs the OpenSSH client on the user's terminal."""

import os
import signal
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.host_keys import SSH_PORT, HostKey
from homelab.clients.ssh.openssh import config_options
from homelab.errors import Unreachable

ALIAS = "homelab-vm"
"""The machine's name in the known_hosts file of one session."""
KILLED_BY_SIGNAL = 128


def run(machine: SshTarget, key: HostKey, command: Sequence[str], home: Path) -> int:
    """Run the command, or a shell if it is empty, on a machine with this host key. Return the exit code of ssh.

    `home` is the directory that contains .ssh. Raises Unreachable if ssh cannot be started.
    """
    with tempfile.NamedTemporaryFile("w", prefix="homelab-known-hosts-") as known_hosts:
        known_hosts.write(f"{ALIAS} {key}\n")
        known_hosts.flush()
        options = _options(machine, known_hosts.name, is_terminal=os.isatty(0) and os.isatty(1))
        try:
            argv = ["ssh", *config_options(home), *options, "--", machine.host, *command]
            with _leave_ctrl_c_to_ssh():
                code = subprocess.run(argv, check=False).returncode
        except (OSError, KeyError) as error:
            why = f"ssh cannot be started ({getattr(error, 'strerror', 'this user is not in /etc/passwd')})"
            raise Unreachable(f"SSH to {machine.where}", why, "Install the OpenSSH client.") from error
    return code if code >= 0 else KILLED_BY_SIGNAL - code  # Python reports signal N as -N, and a shell as 128 + N


@contextmanager
def _leave_ctrl_c_to_ssh() -> Iterator[None]:
    """Ignore Ctrl-C in this process, because the terminal also sends it to ssh and we wait for ssh to exit.

    Works only in the main thread. A handler is used instead of SIG_IGN, which ssh would inherit.
    """
    previous_handler = signal.getsignal(signal.SIGINT)
    if previous_handler is not signal.SIG_IGN:
        signal.signal(signal.SIGINT, lambda *_: None)
    try:
        yield
    finally:
        signal.signal(signal.SIGINT, previous_handler)


def _options(machine: SshTarget, known_hosts: str, *, is_terminal: bool) -> list[str]:
    """Return the ssh options. On a terminal, the remote command gets one too, because `top` and `less` need it."""
    settings = [
        f"HostKeyAlias={ALIAS}",
        f"UserKnownHostsFile={_quote_path(known_hosts)}",
        "StrictHostKeyChecking=yes",
        "CheckHostIP=no",
        "LogLevel=ERROR",
    ]
    if machine.user:
        settings.append(f"User={machine.user}")
    if machine.port != SSH_PORT:
        settings.append(f"Port={machine.port}")
    options = [f"-o{setting}" for setting in settings]
    if machine.key_path:
        options += [f"-oIdentityFile={_quote_path(str(machine.key_path))}", "-oIdentitiesOnly=yes"]
    if is_terminal:
        options.append("-t")
    return options


def _quote_path(path: str) -> str:
    """Quote a path for an ssh option, where % starts a token. The option -i has no way to escape it."""
    escaped = path.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'"{escaped}"'
