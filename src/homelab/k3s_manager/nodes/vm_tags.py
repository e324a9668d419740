"""Records a VM's k3s cluster and role in its Proxmox notes and tags, where they outlive its Node."""

from contextlib import suppress

from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import RETRY_CURE, Failed, HomelabError
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.model import (
    MEMBER_TAGS,
    TAG,
    TAG_AGENT,
    TAG_SERVER,
    TAG_UNFINISHED,
    K3sNode,
    Outcome,
    Status,
    VmFacts,
    VmRecord,
)
from homelab.model.settings import Role
from homelab.state import vm_notes

ROLE_TAGS = {Role.SERVER: TAG_SERVER, Role.AGENT: TAG_AGENT}


def role_tag(node: K3sNode | None) -> str:
    """Return the VM tag for the Node's role, or "" if there is no Node."""
    if node is None:
        return ""
    return TAG_SERVER if node.is_server else TAG_AGENT


def record_membership(pve: Proxmox, vm: VmFacts, role: str, ca_hash: str) -> None:
    """Write a member's cluster and role to the VM's notes and tags, and mark the VM finished. `role` is a tag or ""."""
    record = _finished(vm_notes.load(pve, vm))
    vm_notes.save(pve, vm, record._replace(cluster_ca_hash=ca_hash, tags=(record.tags - MEMBER_TAGS) | ({role} - {""})))


def mark_finished(pve: Proxmox, label: str, vm: VmFacts) -> tuple[Outcome, ...]:
    """Mark a VM that joins no cluster as finished, and return the failure if that is impossible."""
    try:
        if TAG_UNFINISHED in vm.config.tags:
            vm_notes.save(pve, vm, _finished(vm_notes.load(pve, vm)))
    except HomelabError as error:
        what = f"VM {vm.config.name} is running, but still has the tag {TAG_UNFINISHED}"
        return (Outcome(label, Status.FAILED, what, str(error), error.cure or RETRY_CURE),)
    return ()


def repair_membership_record(context: Context, servers: ServerPool, vm: VmFacts, *, is_server: bool) -> bool:
    """Record a member's cluster and role if they are missing. Return whether a wrong agent tag was corrected.

    They are missing if a run was killed after the join, or if the VM was joined manually. `is_server` means that the VM
    is known to be a server. Errors are ignored, because the next run retries.
    """
    is_mistagged = is_server and TAG_AGENT in vm.config.tags
    if vm.status.lock or (vm_notes.read(vm.config).cluster_ca_hash == servers.ca_hash and not is_mistagged):
        return False

    with suppress(Failed):
        needs_role = is_mistagged or (vm.is_ours and not MEMBER_TAGS & vm.config.tags)
        role = role_tag(servers.node(vm.config.name.lower())) if needs_role else ""
        record = vm_notes.load(context.pve, vm)
        tags = (record.tags - MEMBER_TAGS) | {role} if role else record.tags
        vm_notes.save(context.pve, vm, record._replace(cluster_ca_hash=servers.ca_hash, tags=tags))
        return is_mistagged and role == TAG_SERVER
    return False


def release_claim(context: Context, vm: VmFacts) -> None:
    """Release our claim on an unfinished VM, so that runs from other machines need not wait half an hour for it."""
    with suppress(HomelabError):
        record = vm_notes.load(context.pve, vm)
        if record.claim and record.claim.owner == context.journal.owner:
            vm_notes.save(context.pve, vm, record._replace(claim=None))


def _finished(record: VmRecord) -> VmRecord:
    """Return the record of a VM whose OS is ready. A rebuilt VM becomes managed by homelab, whoever created it."""
    added_tags = {TAG} if record.unfinished_rebuild and record.unfinished_rebuild.installs_new_os else set()
    return record.finished()._replace(tags=(record.tags | added_tags) - {TAG_UNFINISHED})
