"""Finds what homelab cannot handle in a k3s that another tool installed. Read-only; each function may raise Failed.

The `why` of each problem names its node, so that one refusal can list those of several nodes.
"""

from collections.abc import Sequence
from enum import Flag, auto

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import Blocked, Problem, join_hints, run_hint
from homelab.k3s_manager.cluster.k3s_config import DEFAULT_DATA_DIR
from homelab.k3s_manager.service.install import CA_FILES, read_unit_states
from homelab.k3s_manager.service.stop import KILLALL
from homelab.k3s_manager.service.units import UNIT_DIR, describe_rename, find_units, format_root_commands

INSTALL_URL = "https://get.k3s.io"
ONLY_HELPER_SCRIPTS = (
    "INSTALL_K3S_SKIP_DOWNLOAD=true",
    "INSTALL_K3S_SKIP_ENABLE=true",
    "INSTALL_K3S_NAME=unused",
    "INSTALL_K3S_SYSTEMD_DIR=/run",
)
"""Without these, the install script replaces the k3s binary, and the unit with all its flags."""


class UnsupportedInstallation(Blocked):
    """The way in which k3s is installed rules out a step, until the user has changed it."""


class Need(Flag):
    """What a step needs of the k3s installation."""

    USUAL_NAME = auto()
    """An upgrade, a rollback and new settings take a unit's name for its role."""
    DATA_DISK = auto()
    """The unit has to wait for the data disk, and be restored on a new OS."""
    STOPPED_PODS = auto()
    MOVE = DATA_DISK | STOPPED_PODS
    """The directories of k3s or its pods move to the data disk."""
    ALL = USUAL_NAME | MOVE


def list_obstacles(shell: Shell, name: str, install_url: str = INSTALL_URL, *, needs: Need = Need.ALL) -> list[Problem]:
    """Return what keeps the k3s of this node from meeting these needs."""
    problems = []
    for unit in find_units(shell):
        if (Need.USUAL_NAME in needs and unit.is_misnamed) or (Need.DATA_DISK in needs and not unit.suits_data_disk):
            problems.append(describe_rename(shell, name, unit))
    if Need.STOPPED_PODS in needs:
        problems += _list_stop_obstacles(shell, name, install_url)
    return problems


def refuse_if_any(what: str, problems: Sequence[Problem]) -> None:
    """Raise UnsupportedInstallation with all these problems and their cures, if there are any."""
    if problems:
        why = "; ".join(problem.why for problem in problems)
        raise UnsupportedInstallation(what, why, join_hints(*(problem.cure for problem in problems)), is_refusal=True)


def describe_unknown_unit(name: str) -> Problem:
    """Return the problem of a node that has the data of k3s, but no unit that homelab recognizes."""
    return Problem(
        f"the k3s unit of {name} was not found",
        f"{name} has k3s data but no systemd unit that runs k3s, so homelab cannot tell whether k3s is running",
        join_hints(
            f"Run k3s from {UNIT_DIR}/k3s-agent.service, or from k3s.service on a server.",
            "Or rebuild the VM with --force, which may leave its volumes behind on the old disk.",
        ),
    )


def _list_stop_obstacles(shell: Shell, name: str, install_url: str) -> list[Problem]:
    root = SudoRunner(shell)
    if not read_unit_states(shell, name):
        has_joined = checked.exists(root, f"{DEFAULT_DATA_DIR}/{CA_FILES[0]}")  # uninstalling k3s deletes this file
        return [describe_unknown_unit(name)] if has_joined else []
    if checked.exists(root, KILLALL):
        return []

    script = "/run/k3s-install.sh"
    commands = [
        ["curl", "-fsSL", "-o", script, install_url],
        ["env", *ONLY_HELPER_SCRIPTS, "sh", script],
        ["rm", "/usr/local/bin/k3s-unused-uninstall.sh"],
    ]
    why = f"{KILLALL}, which is needed to stop the pods, is missing on {name}"
    cure = run_hint("To add that script without changing k3s, run:", format_root_commands(shell, commands))
    return [Problem(f"the k3s data of {name} cannot be moved to a data disk", why, cure)]
