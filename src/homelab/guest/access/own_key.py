"""Authorizes this machine's SSH key in a VM that refuses it, as one does after another computer has rebuilt it."""

import logging

from homelab.clients.ssh import authorized_keys
from homelab.clients.ssh.private_keys import find_login_keys
from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.guest.access.qemu_agent import GuestAgentShell
from homelab.model import TAG_UNFINISHED, VmFacts, public_keys
from homelab.model.settings import Config
from homelab.runtime import activity
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.schedule import installation

logger = logging.getLogger(__name__)


def authorize_own_key(context: Context, vm: VmFacts, user: str, address: str) -> bool:
    """Add the key through the guest agent, say so, and return whether another login is worth trying.

    Only a key that a new OS would get is added. After a failure, the refused login says how to add it manually.
    """
    if context.is_dry_run or not _may_add_key(context.config, vm, user):
        return False
    try:
        keys = _select_keys(context.config, vm, user, address)
        agent = GuestAgentShell(context.pve, vm.node, vm.vmid)
        if keys and authorized_keys.add_keys(agent, user, map(public_keys.mark_as_added, keys)):
            activity.mark_change()
            _report_added_key(context, vm.config.name)
    except Failed as error:
        logger.info("cannot add the SSH key of this machine to %s: %s", vm.title, error)
        return False
    return bool(keys)


def _report_added_key(context: Context, vm_name: str) -> None:
    if installation.is_on_schedule_host():  # the owner may have removed the key on purpose
        what = f"{vm_name} refused the SSH key of the schedule, so the schedule has added it"
        cure = run_hint("If the schedule should no longer have access, run:", command("schedule --off"))
        context.report.warn(Problem(what, cure=cure))
    else:
        context.report.note(f"{vm_name} refused the SSH key of this machine, so homelab has added it")


def _may_add_key(config: Config, vm: VmFacts, user: str) -> bool:
    """Check that the VM is in `.env`, and that homelab has installed its OS with this user."""
    block = next((block for block in config.nodes if block.vm_name == vm.config.name.lower()), None)
    if block is None or not block.is_enabled or not vm.is_ours:
        return False
    # The notes name an image once homelab has rebuilt an adopted VM.
    is_adopted = block.is_adopted and vm_notes.read(vm.config).image is None
    return not is_adopted and vm.config.values.get("ciuser") == user


def _select_keys(config: Config, vm: VmFacts, user: str, address: str) -> list[str]:
    """Return the configured keys with which this machine logs in, except those that cloud-init is about to add."""
    offered = find_login_keys(user, address, config.ssh.key_path).public
    own = [key for key in config.guest.public_keys.splitlines() if public_keys.get_data(key) in offered]
    expected = public_keys.list_in_vm(vm.config) if TAG_UNFINISHED in vm.config.tags else []
    return public_keys.select_missing(own, expected)
