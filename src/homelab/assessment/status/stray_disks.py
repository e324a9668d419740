"""Finds the disks that a VM has left behind, as on a drive or a host that has returned after a recovery. Read-only."""

import re
from collections.abc import Iterator, Sequence
from functools import partial
from shlex import join

from homelab.clients.proxmox.storage_places import BOOT_STORAGE
from homelab.context import Context
from homelab.errors import Problem, join_hints, or_none, run_hint
from homelab.model import VmFacts
from homelab.model.proxmox import StorageUsage

DISK_NAME = re.compile(r"\bvm-\d+-disk-\d+")
"""Matches `fast:vm-100-disk-1`, but no cloud-init drive, fleecing image or saved memory."""


def list_warnings(context: Context, vm: VmFacts) -> Iterator[Problem]:
    """Yield a warning for each further drive with disks of the VM's VMID, on its host or on one without a block.

    No command deletes them, because two storages can be names for one pool.
    """
    if vm.status.lock:  # a disk may be on its way to another storage
        return

    vacated = set(context.online_hosts) - {vm.node, *(block.pve_host for block in context.config.nodes)}
    local = (one for one in context.result.storages if one.total_bytes and not one.is_shared)
    for storage in sorted(one for one in local if one.name != BOOT_STORAGE):
        is_further_drive = storage.node == vm.node and storage.name not in vm.config.needed_storages
        if (is_further_drive or storage.node in vacated) and (volumes := _list_strays(context, vm, storage)):
            yield _describe(vm, storage, volumes)


def _list_strays(context: Context, vm: VmFacts, storage: StorageUsage) -> list[str]:
    pve = context.pve
    rows = or_none(partial(pve.storage_content, storage.node, storage.name, content="images", vmid=vm.vmid)) or ()
    volumes = [row.volume for row in rows if DISK_NAME.search(row.volume)]
    if storage.node == vm.node:
        listed = {drive.volume for drive in vm.config.drives}
        return [volume for volume in volumes if volume not in listed]

    if not volumes or storage.kind != "zfspool":
        return volumes
    jobs = or_none(lambda: pve.replication_jobs("", vm.vmid))
    return [] if jobs else volumes  # a replication job keeps its replica there


def _describe(vm: VmFacts, storage: StorageUsage, volumes: Sequence[str]) -> Problem:
    place = storage.name if storage.node == vm.node else f"{storage.name} on {storage.node}"
    listing = join(["pvesm", "list", storage.name, "--vmid", str(vm.vmid)])
    return Problem(
        f"storage {place} has disks with the VMID of {vm.config.name} that are not part of the VM",
        ", ".join(volumes),
        join_hints(
            "If the VM was restored or replaced while that drive was missing, they may hold files that it lacks. "
            "homelab neither uses nor deletes them.",
            run_hint(f"To list them, run on {storage.node}:", listing),
        ),
    )
