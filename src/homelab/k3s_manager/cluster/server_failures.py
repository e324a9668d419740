"""Explains a failed login to a k3s server by what Proxmox says about its VM. The login stays refused. Read-only."""

from contextlib import suppress

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.host_keys import ChangedHostKey
from homelab.errors import Failed, HomelabError, run_hint
from homelab.model import KnownServer, VmFacts
from homelab.model.settings import NodeConfig
from homelab.runtime.invocation import command
from homelab.state import vm_notes


class KeyOfUnfinishedOs(ChangedHostKey):
    """The server has another host key because homelab has switched its OS disk, and has yet to set that OS up."""


def explain(error: HomelabError, pve: Proxmox, server: KnownServer, block: NodeConfig) -> HomelabError:
    """Return the error for a changed host key or a silent address with its cause, or unchanged if that is unknown."""
    with suppress(Failed):
        row = next((row for row in pve.cluster_vms() if row.name.lower() == server.name), None)
        host = row.node if row else block.pve_host
        if any(member.name == host and not member.is_online for member in pve.members()):
            return _explain_silence(error, f"the host of the server {server.name} is offline")
        if row is None:
            return _explain_silence(error, f"Proxmox lists no VM named {server.name}")
        vm = pve.vm(row.node, row.vmid)
        if vm.config.uuid == server.uuid:
            return _explain_by_vm(error, vm, block)
    return error


def _explain_by_vm(error: HomelabError, vm: VmFacts, block: NodeConfig) -> HomelabError:
    record = vm_notes.read(vm.config)
    rebuild = record.unfinished_rebuild
    unfinished = f"the server {block.vm_name} is getting another OS"
    resume = run_hint("To resume, run:", command("--node", block.label))

    if not isinstance(error, ChangedHostKey):
        if rebuild:
            return error.reworded(unfinished, "", resume)
        return error if vm.is_running else _explain_silence(error, f"the server {block.vm_name} is not running")

    if error.key is None or not vm.is_running:  # the key is revoked, or comes from another machine
        return error
    if rebuild and (rebuild.is_old_disk_lost or not rebuild.is_old_disk_in_slot(vm.config)):
        return KeyOfUnfinishedOs(unfinished, f"its host key {error.key.fingerprint} is not trusted yet", resume)
    if record.host_key == str(error.key):
        why = f"{error.why}, which homelab has noted for {block.vm_name}, as it does after a rebuild or a restore"
        return error.reworded(error.what, why, run_hint("To review and trust the key, run:", command("trust")))
    return error


def _explain_silence(error: HomelabError, cause: str) -> HomelabError:
    if isinstance(error, ChangedHostKey):  # another machine has the address
        return error
    return error.reworded(cause, "", run_hint("To see what a run would do about it, run:", command("plan")))
