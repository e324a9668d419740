"""Finds the user of a VM that Proxmox has no user for, as after Ubuntu's installer. Read-only."""

import re

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import or_none, run_hint
from homelab.guest.access.qemu_agent import has_agent_enabled
from homelab.model import VmFacts, parse_property_string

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


def describe_other_user(pve: ProxmoxQueries, vm: VmFacts, user: str) -> str:
    """Return the cure for an adopted VM that lacks this user, or "". CLOUD_USER may suit all the other VMs."""
    if "user" in parse_property_string(vm.config.values.get("cicustom", "")):  # ciuser would be ignored
        return ""
    other = find_first_account(pve, vm, unless_it_has=user)
    if not other:
        return ""
    return run_hint(
        f"It has no user {user}. To let homelab log in as {other}, run:",
        f"{pve.ssh_command(vm.node)} qm set {vm.vmid} --ciuser {other}",
    )
