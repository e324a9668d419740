"""Deletes in Proxmox what `destroy` has found."""

from __future__ import annotations

import shlex

from homelab import guards, vm_manager
from homelab.clock import Wait, wait_for
from homelab.commands.destroy.decisions import with_machines_off, without_marks
from homelab.commands.destroy.inventory import Inventory, machines_off
from homelab.commands.destroy.storages import File
from homelab.context import Context
from homelab.errors import HomelabError, NodeFailed
from homelab.health_checker import live_copy, wait_for_node_status
from homelab.k3s_manager import K3sManager
from homelab.model import DeletionRisks, Guard, K3sFacts, VmConfig, VmFacts
from homelab.proxmox import new_token
from homelab.proxmox.answers import rows, text
from homelab.proxmox.over_ssh import output
from homelab.settings import ApiToken
from homelab.state.journal import is_cordoned_by_us
from homelab.vm_manager.delete import check_unchanged, delete_member, refuse_if_guarded

UNCORDONED_WITHIN_S = 180
"""A server that was started again needs about a minute until etcd has its quorum back."""


def delete_vm(context: Context, k3s: K3sManager, vm: VmFacts, found: Inventory) -> VmConfig | None:
    """Delete a VM, and take it out of the k3s cluster if that goes on. Raises HomelabError.

    Returns the config of the VM that stays with the disks that a person has added.
    """
    pve = context.pve
    if vm.is_locked_by_creation:
        check_unchanged(pve, vm)
        pve.unlock_vm(vm.node, vm.vmid)
        vm = VmFacts(vm.node, vm.vmid, pve.vm_status(vm.node, vm.vmid), pve.vm_config(vm.node, vm.vmid), vm.pool)
    if found.member_removal.is_whole_cluster or not found.k3s.is_known:
        return vm_manager.delete_vm(pve, vm, None, lambda: None, keeps_added_disks=True)

    def read_again(one: VmFacts) -> VmFacts | None:
        """None if it is gone, or its node has just failed: then the cluster's list tells."""
        try:
            return one._replace(status=pve.vm_status(one.node, one.vmid))
        except HomelabError:
            return None

    def look() -> tuple[K3sFacts, DeletionRisks]:
        noticed = wait_for_node_status(context, k3s, k3s.observe(), lambda facts: [live_copy(vm, facts)])
        members = {node.system_uuid for node in noticed.nodes}
        seen = [one for one in (*(own.vm for own in found.own), *found.others) if one.config.uuid in members]
        cluster = with_machines_off(noticed, machines_off(context, list(filter(None, map(read_again, seen)))))
        risks = k3s.risks.of_deleting(vm, cluster)
        against = guards.loss_guards(vm, cluster, risks)
        if copy := live_copy(vm, noticed):
            cure = f"remove one of the two: kubectl get node {copy} -o wide"
            against += (Guard(f"it is off, but its Node {copy} is Ready: a copy of it runs elsewhere", cure),)
        refuse_if_guarded(vm, against)
        return cluster, risks

    return delete_member(context, vm, k3s, look(), look, keeps_added_disks=True)


def uncordon(context: Context, k3s: K3sManager, vm: VmFacts) -> None:
    """Uncordon the Node of a VM that stays, if homelab has cordoned it, as soon as k3s answers. Raises TimedOut."""
    name, uuid = vm.config.name.lower(), vm.config.uuid

    def is_left() -> bool:
        k3s.members.uncordon_machine(uuid)
        return is_cordoned_by_us(context.journal, uuid)

    if is_cordoned_by_us(context.journal, uuid):
        wait = Wait(f"{name} takes no new pods", UNCORDONED_WITHIN_S, context.clock, f"kubectl uncordon {name}")
        wait_for(is_left, lambda left: not left, wait, lambda _: "k3s does not answer")


def delete_file(context: Context, file: File) -> None:
    """Delete an image or a snippet, unless a VM uses it or its content is not homelab's. Raises HomelabError."""
    pve, cure = context.pve, f"if nobody needs it, on {file.node}: pvesm free {file.volume}"
    if has_root := pve.has_root(file.node):
        if pve.is_used_by_vms(file.node, file.volume):
            raise NodeFailed(f"{file.volume} stays", "a VM uses it", cure)
        path = pve.image_path(file.node, file.volume) if file.checksum else ""
        if path and not pve.file_sha256(file.node, path).startswith(file.checksum):
            raise NodeFailed(f"{file.volume} stays", "its checksum is not the one in its name", cure)
    elif ":import/" not in file.volume:  # what VMs are made from, but never use
        raise NodeFailed(f"{file.volume} stays", f"without SSH to {file.node} nobody knows whether a VM uses it", cure)
    pve.free_volume(file.node, file.volume, as_root=has_root)


def remove_marks(context: Context, vm: VmFacts) -> None:
    """Take homelab's tags and notes from a VM that somebody else has made. Raises HomelabError."""
    context.pve.set_vm(vm.node, vm.vmid, without_marks(vm.config), digest=vm.config.digest)


# --- the API token ----------------------------------------------------------------------------------------------------


def token_names(context: Context, user: str) -> list[str]:
    """The tokens that this user has in Proxmox. Raises HomelabError."""
    link = next(iter(context.pve.links.values()))
    return [text(row, "tokenid") for row in rows(link.call("GET", f"/access/users/{user}/token"), "list of API tokens")]


def remove_token(context: Context, token: ApiToken) -> None:
    """Remove a token that `init` has made, as root over SSH or by itself. Raises HomelabError."""
    link, removal = next(iter(context.pve.links.values())), new_token.removal(token.token_id)
    try:
        if link.uses_ssh:
            output(link.root, removal)
        else:
            link.call("DELETE", f"/access/users/{token.user}/token/{token.token_id}")
    except HomelabError as error:
        if "no such token" not in error.why:
            what = f"the API token {token.user}!{token.token_id} may be left"
            raise HomelabError(what, str(error), f"on a node: {shlex.join(removal)}") from error
