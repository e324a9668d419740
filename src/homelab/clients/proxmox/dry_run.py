"""The client of a dry run, which sees Proxmox as the real command would find it."""

from typing import Any

from homelab.clients.proxmox.client import Proxmox
from homelab.model import BACKUP_TASK, TaskRow, VmStatus


class DryRunProxmox(Proxmox):
    ignored_backups: frozenset[int] = frozenset()
    """The VMIDs whose nightly backup the real command would have cancelled. Their lock and task are hidden."""

    def vm_status(self, node: str, vmid: int) -> VmStatus:
        status = super().vm_status(node, vmid)
        return status._replace(lock="") if vmid in self.ignored_backups else status

    def tasks(self, node: str, **filters: Any) -> tuple[TaskRow, ...]:
        ignored = {(BACKUP_TASK, str(vmid)) for vmid in self.ignored_backups if filters.get("is_active")}
        return tuple(task for task in super().tasks(node, **filters) if (task.kind, task.vmid) not in ignored)
