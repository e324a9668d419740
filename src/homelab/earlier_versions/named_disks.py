"""Knows the systems that earlier versions gave a data disk: they mount it by a name that Proxmox VE 9 changes.

Any login has a system mount the disk by UUID and copy its /home there, and notes that in the VM.
"""

from __future__ import annotations

from homelab.errors import HomelabError
from homelab.model import VmRecord


def may_be_one(record: VmRecord) -> bool:
    """May the VM's system still be such a one? Then its data disk may have no copy of its /home and its mounts."""
    return not record.is_disk_by_uuid


def mended(name: str) -> str:
    return f"{name} finds its data disk by UUID from now on: Proxmox VE 9 changes its name"


def not_mended(name: str, error: HomelabError) -> str:
    """The warning for a VM that cannot be logged in to."""
    why = f"its data disk has another name there, and homelab cannot prepare the VM for that: {error}"
    cure = f"; try: {error.cure}" if error.cure else ""
    return f"k3s of {name} may not start on Proxmox VE 9: {why}{cure}"
