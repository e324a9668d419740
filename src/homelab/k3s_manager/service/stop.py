"""Stops k3s and its pods, also before their VM shuts down, which otherwise waits 90 s for containerd's shims."""

from __future__ import annotations

from collections.abc import Collection

from homelab.clients.ssh.files import Sudo, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.k3s_manager.service.install import RUNNING_STATES, unit_states

KILLALL = "/usr/local/bin/k3s-killall.sh"
"""Kills the pods, which go on without k3s, and their shims."""
PODS = "kubepods.slice"
"""The unit of systemd that holds all containers."""
GRACE_S = 30
"""How long they may take to end by themselves, as long as Kubernetes gives them by default."""
COMEBACK = "homelab-k3s-comeback"
"""A unit of systemd: it starts k3s again in a VM that was not shut down after all, as when the run was killed."""
COMEBACK_FILE = "/var/lib/homelab/k3s-comeback.sh"
COMEBACK_S = 120


def stopping(units: Collection[str]) -> list[list[str]]:
    """The commands that stop these units of k3s, and the pods; each is due even if the one before has failed.

    Pods are asked to end before they are killed, so that a database is stopped in order where nothing was drained.
    """
    if not units:
        return []
    return [["systemctl", "stop", *units], ["timeout", str(GRACE_S), "systemctl", "stop", PODS], [KILLALL]]


def stop_for_shutdown(shell: Shell, title: str) -> None:
    """Stop k3s and its pods, unless k3s would then stay off if no shutdown follows. Raises HomelabError."""
    root = Sudo(shell)
    states = unit_states(shell, title)
    if running := [unit for unit, state in states.items() if state in RUNNING_STATES]:
        put_short_files(root, {COMEBACK_FILE: f"sleep {COMEBACK_S}\nsystemctl start --no-block {' '.join(running)}\n"})
        if root.run(["systemd-run", f"--unit={COMEBACK}", "--collect", "sh", COMEBACK_FILE]).exit_code:
            return
    for words in stopping(states):
        root.run(words, timeout_s=COMEBACK_S)


def is_stopped_for_shutdown(shell: Shell) -> bool:
    """Is it homelab that has stopped k3s in the VM, and not a person?"""
    return shell.run(["systemctl", "is-active", COMEBACK]).exit_code == 0
