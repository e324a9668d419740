"""Stops k3s and its pods before their VM shuts down, which otherwise waits 90 s for containerd's shims."""

from __future__ import annotations

from homelab.k3s_manager.install import RUNNING_STATES, unit_states
from homelab.remote.files import Sudo, put_short_files
from homelab.remote.ssh import Shell

KILLALL = "/usr/local/bin/k3s-killall.sh"
"""Stops k3s, and ends the pods, which go on without it."""
COMEBACK = "homelab-k3s-comeback"
"""A unit of systemd: it starts k3s again in a VM that was not shut down after all, as when the run was killed."""
COMEBACK_FILE = "/var/lib/homelab/k3s-comeback.sh"
COMEBACK_S = 120


def stop_for_shutdown(shell: Shell, title: str) -> None:
    """Stop k3s and its pods, unless k3s would then stay off if no shutdown follows. Raises HomelabError."""
    root, states = Sudo(shell), unit_states(shell, title)
    if running := [unit for unit, state in states.items() if state in RUNNING_STATES]:
        put_short_files(root, {COMEBACK_FILE: f"sleep {COMEBACK_S}\nsystemctl start --no-block {' '.join(running)}\n"})
        if root.run(["systemd-run", f"--unit={COMEBACK}", "--collect", "sh", COMEBACK_FILE]).exit_code:
            return
    if states:
        root.run([KILLALL], timeout_s=COMEBACK_S)


def is_stopped_for_shutdown(shell: Shell) -> bool:
    """Is it homelab that has stopped k3s in the VM, and not a person?"""
    return shell.run(["systemctl", "is-active", COMEBACK]).exit_code == 0
