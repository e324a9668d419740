"""Finds the storages on which a host can take the disks of a VM that comes to it. Read-only."""

from homelab.clients.proxmox.storage_places import list_unmounted
from homelab.context import Context
from homelab.errors import or_none
from homelab.model import StorageState
from homelab.model.settings import NodeConfig
from homelab.vm_manager.preflight.storage import accepts_vm_disks


def get_usual_storage(context: Context, block: NodeConfig, host: str) -> str:
    """Return the storage that the block has on this host. A block that moves takes that of the host's first block."""
    if host == block.pve_host:
        return block.disk_storage
    return next((other for other in context.config.nodes if other.home == host), block).disk_storage


def list_usable_storages(context: Context, host: str) -> list[StorageState] | None:
    """Return the storages that can take a VM's disks, or None if the host does not list any storage."""
    storages = or_none(lambda: context.pve.storages(host))
    if not storages:
        return None

    unmounted = list_unmounted(context.pve, host, storages)
    return [storage for storage in storages if accepts_vm_disks(storage) and storage.name not in unmounted]


def find_other_storage(context: Context, host: str, name: str) -> str:
    """Return the storage to use because the host lacks the storage `name`, or "" if it has that one or no other."""
    storages = list_usable_storages(context, host)
    if not storages or any(storage.name == name for storage in storages):
        return ""
    return max(storages, key=lambda storage: (not storage.is_shared, storage.free_bytes)).name
