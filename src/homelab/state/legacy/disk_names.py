"""Handles VMs that earlier versions set up to mount the data disk by a name that Proxmox VE 9 changes.

When homelab connects to such a VM, it switches the mount to the UUID and records that in the VM's notes.
"""

from __future__ import annotations

from homelab.errors import HomelabError
from homelab.model import VmRecord


def may_mount_by_name(record: VmRecord) -> bool:
    """Return True unless the notes record that the OS mounts the data disk by UUID."""
    return not record.is_disk_by_uuid


def format_migrated_message(name: str) -> str:
    return f"{name} finds its data disk by UUID from now on: Proxmox VE 9 changes its name"


def format_unmigrated_warning(name: str, error: HomelabError) -> str:
    why = f"its data disk has another name there, and homelab cannot prepare the VM for that: {error}"
    cure = f"; try: {error.cure}" if error.cure else ""
    return f"k3s of {name} may not start on Proxmox VE 9: {why}{cure}"
