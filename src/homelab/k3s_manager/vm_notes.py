"""Notes in Proxmox, on the VM itself, which k3s cluster it is in and as what: that outlasts its Node."""

from __future__ import annotations

from contextlib import suppress

from homelab.context import Context
from homelab.errors import HomelabError
from homelab.k3s_manager.cluster import Servers
from homelab.model import MEMBER_TAGS, TAG, TAG_AGENT, TAG_SERVER, TAG_UNFINISHED, K3sNode, VmConfig, VmFacts
from homelab.proxmox.client import Proxmox
from homelab.settings import Role
from homelab.state import notes

ROLE_TAGS = {Role.SERVER: TAG_SERVER, Role.AGENT: TAG_AGENT}


def role_tag(node: K3sNode | None) -> str:
    """Empty without a Node."""
    return "" if node is None else TAG_SERVER if node.is_server else TAG_AGENT


def note_member(pve: Proxmox, vm: VmFacts, role: str, ca_hash: str) -> None:
    """Write a member's cluster and role to the VM's notes and tags, and mark the VM finished."""
    config = pve.vm_config(vm.node, vm.vmid)
    tags = (_finished_tags(config) - MEMBER_TAGS) | ({role} - {""})
    _write(pve, vm, config, notes.with_cluster(notes.of_finished_vm(config), ca_hash), tags)


def note_finished(pve: Proxmox, vm: VmFacts) -> None:
    """Mark the VM finished that is to join no cluster."""
    config = pve.vm_config(vm.node, vm.vmid)
    _write(pve, vm, config, notes.of_finished_vm(config), _finished_tags(config))


def note_only_copy(pve: Proxmox, vm: VmFacts, volume: str) -> None:
    """Write to the VM's notes that the disk of an old system has files that the present one lacks."""
    config = pve.vm_config(vm.node, vm.vmid)
    _write(pve, vm, config, notes.with_only_copy(config.notes, volume), config.tags)


def complete_notes(context: Context, servers: Servers, vm: VmFacts) -> None:
    """Add a member's cluster and role if they are missing; errors are left to the next run.

    They are missing if a run was killed after the join, or if somebody joined the VM by hand.
    """
    if vm.status.lock or notes.cluster_in(vm.config.notes) == servers.ca_hash:
        return
    with suppress(HomelabError):
        has_role = bool(MEMBER_TAGS & vm.config.tags) or not vm.is_ours
        role = set() if has_role else {role_tag(servers.node(vm.config.name.lower()))} - {""}
        config = context.pve.vm_config(vm.node, vm.vmid)
        _write(context.pve, vm, config, notes.with_cluster(config.notes, servers.ca_hash), config.tags | role)


def correct_role_tag(context: Context, servers: Servers, vm: VmFacts) -> bool:
    """Tag a VM as a server that is one, and has the tag of an agent; returns whether that was done.

    Earlier versions tagged a new server before its Node showed its role. Errors are left to the next run.
    """
    with suppress(HomelabError):
        if not vm.status.lock and role_tag(servers.node(vm.config.name.lower())) == TAG_SERVER:
            config = context.pve.vm_config(vm.node, vm.vmid)
            _write(context.pve, vm, config, config.notes.strip(), (config.tags - MEMBER_TAGS) | {TAG_SERVER})
            return True
    return False


def release_claim(context: Context, vm: VmFacts) -> None:
    """Let runs from other machines go on with a VM that this one leaves unfinished; else they wait half an hour."""
    with suppress(HomelabError):
        config = context.pve.vm_config(vm.node, vm.vmid)
        text = config.notes
        if (claim := notes.claim_in(text)) and claim.owner == context.journal.owner:
            _write(context.pve, vm, config, notes.without_claim(text), config.tags)


def _finished_tags(config: VmConfig) -> frozenset[str]:
    """Those of a VM whose system is in use. One with a new system is homelab's, whoever has made the VM."""
    begun = notes.rebuild_in(config.notes)
    return (config.tags | ({TAG} if begun and begun.is_new else set())) - {TAG_UNFINISHED}


def _write(pve: Proxmox, vm: VmFacts, config: VmConfig, text: str, tags: frozenset[str]) -> None:
    """Write what differs from `config`, which was just read."""
    changed = {}
    if text != config.notes.strip():
        changed["description"] = text
    if tags != config.tags:
        changed["tags"] = ";".join(sorted(tags))
    if changed:
        pve.set_vm(vm.node, vm.vmid, changed, digest=config.digest)
