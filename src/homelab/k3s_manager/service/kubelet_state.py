"""The state files of the kubelet's CPU and memory managers. It exits if one does not fit its flags or hardware."""

from collections.abc import Collection, Iterable

from homelab.model.k3s_args import Flag

CPU_MANAGER_STATE = "/var/lib/kubelet/cpu_manager_state"
MEMORY_MANAGER_STATE = "/var/lib/kubelet/memory_manager_state"
_SHARED_OPTIONS = ("kube-reserved", "system-reserved", "config", "config-dir")
FILES = {
    CPU_MANAGER_STATE: ("cpu-manager-policy", "cpu-manager-policy-options", "reserved-cpus", *_SHARED_OPTIONS),
    MEMORY_MANAGER_STATE: ("memory-manager-policy", "reserved-memory", *_SHARED_OPTIONS),
}
"""The kubelet options on which each file depends."""
_HARDWARE_KEYS = {
    CPU_MANAGER_STATE: {"cores", "sockets", "vcpus"},
    MEMORY_MANAGER_STATE: {"memory", "balloon", "numa", "sockets"},
}
"""The Proxmox settings on which each file depends."""


def list_stale_files(changed: Iterable[Flag]) -> tuple[str, ...]:
    """Return the files to delete when these flags are added or removed. The others have assignments worth keeping."""
    names = {flag.value.lstrip("-").partition("=")[0] for flag in changed if flag.name == "kubelet-arg"}
    return tuple(path for path, options in FILES.items() if names.intersection(options))


def list_stale_after_resize(changed_keys: Collection[str]) -> tuple[str, ...]:
    """Return the files to delete when these Proxmox settings of the VM change."""
    return tuple(path for path, keys in _HARDWARE_KEYS.items() if keys.intersection(changed_keys))
