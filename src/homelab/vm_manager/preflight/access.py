"""Checks that the API token and root SSH give homelab the access that a new VM needs. Read-only."""

from contextlib import suppress

from homelab.context.privileges import check_privileges
from homelab.errors import Failed, Problem
from homelab.model import StorageState
from homelab.vm_manager.preflight.facts import NodePreflight


def check_token_privileges(preflight: NodePreflight) -> Problem | None:
    """Check the API token's privileges in advance, because Proxmox refuses too late or not at all.

    Proxmox refuses a new OS disk only once the VM is off, and a role tag only once the VM has joined. Storages and
    bridges that the token may not use simply appear to be missing.
    """
    visible_storages: tuple[StorageState, ...] = ()
    with suppress(Failed):  # the token may lack the privilege to list them
        visible_storages = preflight.storages
    preflight.rights = check_privileges(preflight.pve, preflight.config, preflight.node, visible_storages)
    preflight.add(preflight.rights.problem)
    return preflight.rights.warning


def check_root_ssh(preflight: NodePreflight) -> Problem | None:
    """Return a warning if root SSH access does not work, unless another finding already reports that."""
    try:
        if not preflight.pve.uses_ssh(preflight.name):
            preflight.pve.root(preflight.name)
    except Failed as error:
        if not preflight.has_reported(error):
            return Problem(f"{preflight.name}: {error.what} does not work", error.why, error.cure)
    return None
