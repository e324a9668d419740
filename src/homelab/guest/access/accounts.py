"""Finds the user of a VM that Proxmox has no user for, as after Ubuntu's installer. Read-only."""

import re

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import or_none
from homelab.guest.access.qemu_agent import has_agent_enabled
from homelab.model import VmFacts

FIRST_ACCOUNT = re.compile(r"^([a-z_][a-z0-9_-]*):[^:]*:1000:", re.MULTILINE)


def find_first_account(pve: ProxmoxQueries, vm: VmFacts, *, unless_it_has: str = "") -> str:
    """Return the user that the installer created. Return "" if that is unknown, or if the VM has that other user."""
    if not (vm.is_running and has_agent_enabled(vm)):
        return ""

    accounts = or_none(lambda: pve.agent_file_read(vm.node, vm.vmid, "/etc/passwd")) or ""
    if any(line.startswith(f"{unless_it_has}:") for line in accounts.splitlines()):
        return ""
    first = FIRST_ACCOUNT.search(accounts)
    return first[1] if first else ""
