"""Finds out where a rebuild gets the directories of pods from. The plan and its run both ask here. Read-only."""

from homelab.guest.storage.paths import is_below
from homelab.k3s_manager import K3sManager
from homelab.model import VmFacts
from homelab.state import vm_notes


def pending_host_paths(k3s: K3sManager, vm: VmFacts) -> list[str]:
    """Return the pod directories that the cluster listed in this run and that may not be on the data disk."""
    moved = vm_notes.read(vm.config).host_paths
    return [path for path in k3s.risks.host_paths_to_migrate(vm) if not is_below(path, moved)]


def must_read_old_disk(k3s: K3sManager, vm: VmFacts) -> bool:
    """Return whether a VM that is off or unresponsive may have files to preserve that only its OS disk holds."""
    are_paths_unknown = k3s.last_facts.failed_to_answer
    if are_paths_unknown or not vm_notes.read(vm.config).has_hourly_job:
        return True
    return bool(pending_host_paths(k3s, vm) or k3s.risks.read_only_paths(vm))
