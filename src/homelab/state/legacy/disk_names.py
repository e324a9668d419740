"""Knows the systems that earlier versions gave a data disk: they mount it by a name that Proxmox VE 9 changes.

Any login has a system mount the disk by UUID, and notes that in the VM.
"""

from __future__ import annotations

from homelab.errors import HomelabError
from homelab.model import VmRecord


def may_mount_by_name(record: VmRecord) -> bool:
    """True until a login has noted otherwise."""
    return not record.is_disk_by_uuid


def note_after_login(name: str) -> str:
    return f"{name} finds its data disk by UUID from now on: Proxmox VE 9 changes its name"


def warning_without_login(name: str, error: HomelabError) -> str:
    why = f"its data disk has another name there, and homelab cannot prepare the VM for that: {error}"
    cure = f"; try: {error.cure}" if error.cure else ""
    return f"k3s of {name} may not start on Proxmox VE 9: {why}{cure}"
