"""Starts, inspects and removes the k3s service of a VM that keeps k3s on its data disk."""

from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.guest.access.login import MountedShell
from homelab.guest.system import systemd
from homelab.k3s_manager.data_disk.mount import SWITCH_UNIT, run_all
from homelab.k3s_manager.service.install import RUNNING_STATES, read_unit_states, remove_service
from homelab.k3s_manager.service.stop import is_restart_due, was_stopped_by_others
from homelab.planning.schedule.signs import K3sService


def start_k3s(shell: MountedShell, title: str) -> bool:
    """Start k3s if it is enabled but did not start at boot, without waiting. Return whether it was off.

    k3s does not start at boot on a new OS, or if the data disk was missing. A service that someone has stopped since
    then is left alone. If k3s is waiting for the disk, systemd starts it as soon as the disk appears. Raises
    NodeFailed.
    """
    root = SudoRunner(shell)
    was_off = False
    for unit, state in read_unit_states(shell, title).items():
        was_stopped = was_stopped_by_others(shell, unit, state)
        if state == "active" or was_stopped or not systemd.is_enabled(root, unit):
            continue
        run_all(root, title, ["systemctl", "start", "--no-block", unit])
        was_off = was_off or state != "activating"  # if activating, it is waiting for other servers or retrying
    return was_off


def read_services(shell: Shell, title: str) -> list[K3sService]:
    """Return whether someone has stopped or disabled k3s. The data disk need not be mounted. Raises Failed."""
    services = []
    for unit, state in read_unit_states(shell, title).items():
        is_disabled = not systemd.is_enabled(shell, unit)

        # A disabled unit that is off counts as stopped, because systemd forgets that it has run.
        is_stopped = state not in RUNNING_STATES and (is_disabled or was_stopped_by_others(shell, unit, state))
        # So does a failed unit that homelab has not stopped for a shutdown: systemd restarts a k3s that crashes, but
        # some releases exit with 1 when they are stopped.
        is_stopped = is_stopped or (state == "failed" and not is_restart_due(shell))
        # While the switch to the data disk runs, homelab itself has stopped k3s.
        is_stopped = is_stopped and not systemd.is_active_or_starting(shell, SWITCH_UNIT)
        services.append(K3sService(unit, is_stopped, is_disabled))
    return services


def reset_k3s(shell: MountedShell, title: str) -> None:
    """Prepare a VM that has left the cluster to join again in any role. Its volumes are kept."""
    for unit in read_unit_states(shell, title):
        remove_service(shell, unit)
