"""Chooses the VMIDs of new VMs."""

import threading
from collections.abc import Iterable
from dataclasses import dataclass, field

from homelab.clients.proxmox import backups
from homelab.clients.proxmox.client import Proxmox
from homelab.errors import NodeFailed, join_hints, or_none, run_hint
from homelab.model import VmSpec
from homelab.vm_manager.preflight.storage import accepts_vm_disks

VMID_TRIES = 20


@dataclass(frozen=True, slots=True)
class VmidPool:
    """Chooses free VMIDs, so that no two VMs of a run get the same one."""

    pve: Proxmox
    _allocated: set[int] = field(default_factory=set)
    _former: set[int] = field(default_factory=set)
    _backups: dict[str, backups.BackupListing] = field(default_factory=dict)
    _reserved: dict[str, int] = field(default_factory=dict)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def exclude(self, vmids: Iterable[int]) -> None:
        """Exclude VMIDs that are meant for other VMs."""
        self._allocated.update(vmids)

    def note_former(self, vmids: Iterable[int]) -> None:
        """Note the VMIDs of deleted VMs. They are used again only if they certainly have no backups."""
        self._former.update(vmids)

    def reserve(self, vm_name: str, node: str) -> None:
        """Choose a VM's VMID before the VMs are worked on in parallel, so that VMIDs follow the order of n."""
        self._reserved[vm_name] = self._lowest_free(node)

    def next_free(self, spec: VmSpec) -> int:
        """Return the VMID reserved for the VM on the first call, and the lowest free VMID after that."""
        return self._reserved.pop(spec.name, 0) or self._lowest_free(spec.node)

    def _lowest_free(self, node: str) -> int:
        """Allocate the lowest free VMID, skipping any for which a deleted VM left volumes or backups."""
        with self._lock:
            vmid = self.pve.next_vmid()
            taken = {row.vmid for row in self.pve.cluster_vms()} | self._allocated | self._list_backed_up(node)
            storages = [storage.name for storage in self.pve.storages(node) if accepts_vm_disks(storage)]

            blocking_storages: set[str] = set()
            for candidate in range(vmid, vmid + len(taken) + VMID_TRIES):
                if candidate in taken:
                    continue
                with_leftovers = {name for name in storages if self.pve.list_vm_disks(node, name, candidate)}
                if not with_leftovers:
                    self._allocated.add(candidate)
                    return candidate
                blocking_storages |= with_leftovers

        where = ", ".join(sorted(blocking_storages))
        example = min(blocking_storages, default="STORAGE")
        raise NodeFailed(
            f"{node}: cannot find a VMID without leftover volumes",
            f"deleted VMs have left volumes on {where}, starting at VMID {vmid}",
            join_hints(
                run_hint("Set VMID_n to a number higher than those listed by:", f"pvesm list {example}"),
                run_hint(
                    "If you do not need their data, and no other host uses them, you can delete each one:",
                    "pvesm free VOLUME",
                ),
            ),
        )

    def _list_backed_up(self, node: str) -> set[int]:
        """Return the VMIDs that have backups, and those of deleted VMs that may have some.

        A backup job prunes by VMID, so the backups of a new VM with such a VMID would push the old ones out.
        """
        if node not in self._backups:  # a slow storage is waited for only once
            self._backups[node] = backups.list_backups(self.pve, node)
        listing = self._backups[node]

        def is_certain(vmid: int) -> bool:
            """Return whether the listing would show every backup of this VMID."""
            return not listing.uncertainties and bool(
                or_none(lambda: backups.can_see_all_backups(self.pve, node, vmid))
            )

        return {row.vmid for row in listing.rows if row.vmid} | {vmid for vmid in self._former if not is_certain(vmid)}
