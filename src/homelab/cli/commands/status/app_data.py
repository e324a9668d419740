"""Words the lines of `status` about the backups of the apps' data. Pure."""

from collections.abc import Iterator, Sequence

from homelab.health_checker.findings.protection import State
from homelab.health_checker.findings.uncovered_volumes import describe_data
from homelab.health_checker.findings.vm_backup_status import VmBackupStatus
from homelab.runtime.durations import format_rough_duration
from homelab.volume_backups.app_data import AppData
from homelab.volume_backups.places import describe_storages, describe_survival


def list_lines(vms: Sequence[VmBackupStatus], now: float) -> list[str]:
    """Return a line for each state that some of the data is in, the worst first, and what its backups survive."""
    by_state = {state: [vm for vm in vms if vm.protection and vm.protection.state is state] for state in State}
    excluded = [item for vm in vms for item in vm.excluded]
    newer = [item for vm in vms if vm.protection for item in vm.protection.newer]
    parts = [
        (_list_data(by_state[State.LACKING]), _describe_lack(by_state[State.LACKING], now)),
        (excluded, "not backed up (backup=0)"),
        (_list_data(by_state[State.UNKNOWN]), "last backup cannot be read"),
        (_list_data(by_state[State.SAVED]), _describe_saved(by_state[State.SAVED], now)),
        ([*_list_data(by_state[State.WAITING]), *newer], _describe_wait(by_state[State.WAITING])),
    ]
    parts = [(data, text) for data, text in parts if data]

    lines = [text if len(parts) == 1 else f"{describe_data(data)}: {text}" for data, text in parts]
    if survivals := [vm.survival for vm in vms if vm.survival is not None]:
        lines.append(describe_survival(min(survivals)))
    if any(not vm.is_data_known for vm in vms):
        lines.append("unknown for some VMs" if lines else "unknown")
    return lines or ["no volumes yet"]


def _list_data(vms: Sequence[VmBackupStatus]) -> list[AppData]:
    return [item for vm in vms if vm.protection for item in vm.protection.data]


def _list_times(vms: Sequence[VmBackupStatus]) -> Iterator[int]:
    """Yield when each VM's data was last saved, or 0 if it never was."""
    return ((vm.protection.saved_at or 0) for vm in vms if vm.protection)


def _describe_lack(vms: Sequence[VmBackupStatus], now: float) -> str:
    oldest = min(_list_times(vms), default=0)
    return f"last backed up {format_rough_duration(now - oldest)} ago" if oldest else "not backed up"


def _describe_saved(vms: Sequence[VmBackupStatus], now: float) -> str:
    age = format_rough_duration(now - min(_list_times(vms), default=now))
    return f"backed up {age} ago to {_describe_places(vms)}"


def _describe_wait(vms: Sequence[VmBackupStatus]) -> str:
    places = _describe_places(vms)
    return f"not backed up yet; the schedule will use {places}" if places else "not backed up yet"


def _describe_places(vms: Sequence[VmBackupStatus]) -> str:
    return describe_storages([vm.protection.storage for vm in vms if vm.protection and vm.protection.storage])
