"""Names the owner's storages for backups that homelab's archives cannot go to, each with the reason. Read-only."""

from collections.abc import Iterator, Sequence

from homelab.clients.proxmox import backups
from homelab.clients.proxmox.storage_places import list_on_boot_disk
from homelab.errors import or_none
from homelab.model import VmFacts
from homelab.volume_backups.data_reader import DataReader
from homelab.volume_backups.places import Place


def explain(data: DataReader, vm: VmFacts, allowed: Sequence[Place]) -> Iterator[str]:
    """Yield a sentence for each enabled storage of the VM's host that is not among the `allowed` places."""
    storages = or_none(lambda: data.context.pve.storages(vm.node)) or ()
    usable = {place.storage.name for place in allowed}
    for storage in storages:
        if not storage.is_enabled or backups.CONTENT not in storage.content or storage.name in usable:
            continue
        if not storage.is_active or storage.name in list_on_boot_disk(storages):
            yield f"Check that the storage {storage.name} is mounted on {vm.node}, because the backups skip it."
        elif storage.kind == "pbs":
            yield f"Only a Proxmox backup job of yours can use the storage {storage.name}."
        elif data.context.config.backup.recipients:
            yield f"With BACKUP_RECIPIENTS, the backups skip the storage {storage.name}, because it may be a share."
