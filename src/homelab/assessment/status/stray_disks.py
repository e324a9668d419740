"""Finds the disks that a VM has left behind, as on a drive that has returned after a recovery. Read-only."""

import re
from collections.abc import Iterator
from functools import partial
from shlex import join

from homelab.clients.proxmox.storage_places import BOOT_STORAGE
from homelab.context import Context
from homelab.errors import Problem, join_hints, or_none, run_hint
from homelab.model import VmFacts

DISK_NAME = re.compile(r"\bvm-\d+-disk-\d+")
"""Matches `fast:vm-100-disk-1`, but no cloud-init drive, fleecing image or saved memory."""


def list_warnings(context: Context, vm: VmFacts) -> Iterator[Problem]:
    """Yield a warning for each further drive of the VM's host that has disks with its VMID.

    No command deletes them, because two storages can be names for one pool.
    """
    if vm.status.lock:  # a disk may be on its way to another storage
        return

    listed = {drive.volume for drive in vm.config.drives}
    local = (one for one in context.result.storages if one.node == vm.node and not one.is_shared)
    for storage in sorted({one.name for one in local if one.total_bytes} - vm.config.needed_storages - {BOOT_STORAGE}):
        rows = or_none(partial(context.pve.storage_content, vm.node, storage, content="images", vmid=vm.vmid)) or ()
        if volumes := [row.volume for row in rows if DISK_NAME.search(row.volume) and row.volume not in listed]:
            yield Problem(
                f"storage {storage} has disks with the VMID of {vm.config.name} that are not part of the VM",
                ", ".join(volumes),
                join_hints(
                    "If the VM was restored or replaced while that drive was missing, they may hold files that it "
                    "lacks. homelab neither uses nor deletes them.",
                    run_hint(
                        f"To list them, run on {vm.node}:", join(["pvesm", "list", storage, "--vmid", str(vm.vmid)])
                    ),
                ),
            )
