"""Tells which way back from a loss homelab's output offers first."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from support.output import unwrapped

SEE_STATUS = "(status)"
"""No way back, but a pointer to `status` or `recover`."""
COMMANDS = {
    "disks": r"(pvesh create /nodes/|qm create )",
    "replica": r"mv /etc/pve/nodes/\S+ /etc/pve/nodes/",
    "proxmox-backup": r"qmrestore ",
    "from-server": r"homelab restore .*--from-server",
    "homelab-backup": r"homelab restore (?!FILE|.*--from-server)",
    "empty-vm": r"homelab (run k3s-vm|delete-vm .*--place)",
    "new-os": r"qm set \d+ .*--scsi0 ",
    "detach": r"qm set \d+ --delete scsi",
    "forget": r"homelab forget-cluster",
}
SENTENCES = {
    "disks": r"disks of \S+ still exist",
    "replica": r"has a ZFS replica",
    "proxmox-backup": r"Proxmox has a backup",
    "from-server": r"The cluster can continue from the database of",
    "homelab-backup": r"The cluster can be restored from the backup of",
    "empty-vm": r"An empty VM can replace",
    "forget": r"No backup was found on this machine, and no server is left",
}
"""An alert and a run name the way in words, and leave its commands to `recover`."""
GIVING_UP = {"empty-vm": r"homelab delete-vm \S+ --host-is-gone"}
"""This command also begins the return of a server's copy, so it counts only if no copy is offered."""


class Offers(NamedTuple):
    """The first way back in each of homelab's four answers to a loss."""

    status: str
    plan: str
    run: str
    alert: str

    def judge(self, right: str) -> str:
        """Return RIGHT if all offer the right way, SAFE if the others at least lead to `status`, or else WRONG."""
        if set(self) == {right}:
            return "RIGHT"
        if self.status == right and set(self) <= {right, SEE_STATUS}:
            return "SAFE"
        return "WRONG"


def find_way(text: str) -> str:
    """Return the way of the first command that is one, or else the first one that the text names."""
    way = _find_first(COMMANDS, text) or _find_first(SENTENCES, unwrapped(text)) or _find_first(GIVING_UP, text)
    return way or (SEE_STATUS if re.search("homelab (status|recover)", text) else "nothing")


def find_way_of_run(text: str, *, creates_vm: bool) -> str:
    """Return the way of a run or its plan. One that creates a VM has chosen `empty-vm`, whatever else it names."""
    return "empty-vm" if creates_vm else find_way(text)


def _find_first(patterns: Mapping[str, str], text: str) -> str:
    found = [(match.start(), way) for way, pattern in patterns.items() if (match := re.search(pattern, text))]
    return min(found)[1] if found else ""
