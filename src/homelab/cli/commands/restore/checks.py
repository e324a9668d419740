"""Decides whether a backup may be restored, and on which VM first. Pure functions."""

from __future__ import annotations

from collections.abc import Iterator

from homelab.cli.commands.create_cluster import SERVERS_KEY
from homelab.cli.commands.restore.inventory import RestoreInventory, RestoreTarget
from homelab.errors import Problem
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.model import TAG_KEEP, Verdict, VmFacts
from homelab.model.settings import Config, Role, is_address
from homelab.planning.vm_spec import configured_address, static_address
from homelab.runtime.invocation import command
from homelab.state import vm_notes

NOT_RESTORED = "nothing is restored"
RETRY_HINT = "then the same command again"


def find_blockers(inventory: RestoreInventory, config: Config) -> tuple[Problem, ...]:
    """Return the problems that block the restore, limited to the most serious kind."""
    if mismatches := tuple(_check_same_setup(inventory, config)):
        return mismatches[:1]
    if live_servers := tuple(_check_no_live_servers(inventory)):
        return live_servers
    node_problems = [problem for node in config.dropped for problem in node.problems]
    node_problems += _check_vms_usable(inventory)
    return tuple(node_problems or _check_first_server(inventory))


def _check_same_setup(inventory: RestoreInventory, config: Config) -> Iterator[Problem]:
    """Yield each sign that the backup belongs to a different setup."""
    cluster = inventory.cluster
    known = inventory.known
    members = inventory.backup.manifest.members
    what = "the backup is from another home"
    other_file_cure = "name a backup of this home, or that home's .env with --env"
    names = [member.name for member in members if member.vm]
    if names and not {node.vm_name for node in config.nodes} & set(names):
        why = f"its VMs are {', '.join(names)}, and .env has none of them"
        yield Problem(
            what, why, f"{other_file_cure}; to bring it to another Proxmox, add the address of a node after FILE"
        )
    abandon_cure = f"{other_file_cure}; only to give up the cluster of this one: {command('forget-cluster')}"
    if known and not known.is_same_as(cluster):
        yield Problem(
            what, f"its cluster has the CA {cluster.ca_hash}, that of this home {known.ca_hash}", abandon_cure
        )
    for vm in (target.facts.vm for target in inventory.places if target.facts.vm):
        if (ca_hash := membership_of(vm.config).ca_hash) and not cluster.has_ca_prefix(ca_hash):
            yield Problem(what, f"its cluster has the CA {cluster.ca_hash}, that of {vm.title} {ca_hash}", abandon_cure)
    configured_servers = config.k3s.existing_servers
    backup_addresses = {identifier for member in members for identifier in (member.name, *member.addresses)}
    backup_addresses |= {server.strip() for server in inventory.backup.env.get(SERVERS_KEY, "").split(",")}
    if known is None and configured_servers and not backup_addresses & set(configured_servers):
        why = f"{SERVERS_KEY} is {','.join(configured_servers)}, where its cluster had no server"
        yield Problem(what, why, f"{other_file_cure}; only to give up the cluster there: empty {SERVERS_KEY}")


def _check_no_live_servers(inventory: RestoreInventory) -> Iterator[Problem]:
    """Yield a problem if a server of the old cluster is still running.

    Two clusters with the same names and the same CA would compete for their nodes and volumes.
    """
    servers = {server.name for server in inventory.servers}
    vms = {target.name: target.facts.found for target in inventory.places if inventory.is_old_server(target)}
    strays = [(name, vm) for name, vm in inventory.strays.items() if name in servers]
    running = [(name, vm) for name, vm in (*vms.items(), *strays) if vm.status.status != "stopped"]
    responding = {name: address for name, address in inventory.answering.items() if name not in dict(running)}
    if not running and not responding:
        return
    evidence = [f"{vm.title} runs" for _, vm in running] + [
        f"{name} answers at {ip}" for name, ip in responding.items()
    ]
    stop_commands = [f"on {vm.node}: qm shutdown {vm.vmid}" for _, vm in running] + [
        f"switch {name} off" for name in responding
    ]
    yield Problem(
        f"{NOT_RESTORED} beside a k3s server that lives",
        ", ".join(evidence),
        f"this brings missing VMs back: {command()}; only if the cluster is lost, or is to go back to the backup: "
        f"{'; '.join(stop_commands)}; {RETRY_HINT}",
    )


def _check_vms_usable(inventory: RestoreInventory) -> Iterator[Problem]:
    """Yield a problem for each VM that can be neither used nor created."""
    for target in inventory.places:
        facts = target.facts
        vm = target.facts.vm
        disable_hint = f"to do without {facts.name}: {target.config.key('NODE_ENABLED')}=0"
        if facts.verdict in (Verdict.UNREACHABLE, Verdict.UNKNOWN):
            what = f"{vm.title} cannot be used" if vm else f"Proxmox does not say that VM {target.name} is off or gone"
            yield Problem(what, facts.reason, "; ".join(filter(None, (facts.cure, disable_hint))))
        elif vm and (blocker := _find_start_blocker(vm)):
            why, cure = blocker
            yield Problem(f"{vm.title} cannot be used", why, f"{cure}; {disable_hint}")
        elif vm is None and (stray := inventory.strays.get(target.name)):
            cure = f"on {stray.node}: qm set {stray.vmid} --name {target.name}; {RETRY_HINT}"
            yield Problem(f"{target.name} is not made a second time", f"{stray.title} has its system UUID", cure)


def _find_start_blocker(vm: VmFacts) -> tuple[str, str] | None:
    """Return the reason and the cure if the restore must not start or use this VM, otherwise None."""
    if (record := vm_notes.read(vm.config)).rebuild and not record.is_rebuild_stale:
        return "an earlier run had begun to rebuild it", f"to finish that: {command('run', vm.node)}"
    if vm.is_running:
        return None
    if vm.status.status != "stopped":
        return f"it is {vm.status.qmpstatus}", f"on {vm.node}: qm stop {vm.vmid}"
    if TAG_KEEP in vm.config.tags:
        tags = ";".join(sorted(vm.config.tags - {TAG_KEEP}))
        return f"the tag {TAG_KEEP} keeps it off", f"on {vm.node}: qm set {vm.vmid} --tags '{tags}'"
    return None


# --- the first server -------------------------------------------------------------------------------------------------


def choose_first_server(inventory: RestoreInventory) -> RestoreTarget:
    """Return the VM that receives the database. Raise StopIteration if there is no suitable server."""
    return next(
        target for target in _first_server_candidates(inventory) if _check_old_address(inventory, target) is None
    )


def old_address(target: RestoreTarget) -> str:
    """Return the address of the VM's Node in the backup, or an empty string."""
    return next(filter(is_address, target.member.addresses if target.member else ()), "")


def _first_server_candidates(inventory: RestoreInventory) -> list[RestoreTarget]:
    """Return the servers whose settings are in the backup, starting with the one that the database came from."""
    saved_servers = {server.name for server in inventory.backup.servers}
    taken_on = inventory.backup.manifest.taken_on
    targets = (
        target
        for target in inventory.places
        if target.member and target.name in saved_servers and target.config.role is not Role.AGENT
    )
    return sorted(targets, key=lambda target: target.name != taken_on)


def _check_first_server(inventory: RestoreInventory) -> Iterator[Problem]:
    """Yield a problem if no VM can become the first server."""
    problems = [_check_old_address(inventory, target) for target in _first_server_candidates(inventory)]
    if not problems:
        names = " or ".join(server.name for server in inventory.backup.servers)
        cure = f"give a node the VM {names} (VM_NAME_n), with its old address, and not as an agent; {RETRY_HINT}"
        yield Problem(NOT_RESTORED, "none of the k3s servers in the backup is a VM of .env", cure)
    elif all(problems):
        yield from filter(None, problems[:1])


def _check_old_address(inventory: RestoreInventory, target: RestoreTarget) -> Problem | None:
    """Return a problem if the server would not get its old address, which k3s needs to finish loading a snapshot."""
    vm = target.facts.vm
    previous = static_address(_old_ip_config(target))
    current = configured_address(target.config, vm.config) if vm else static_address(target.config.ip_config)
    if not inventory.backup.manifest.has_etcd or current in (previous, old_address(target)):
        return None
    why = f"k3s loads the snapshot only at {old_address(target)}, and the VM would have {current or 'one from DHCP'}"
    return Problem(f"{target.name} needs its old address", why, f"{describe_address_fix(target, vm)}; {RETRY_HINT}")


def _old_ip_config(target: RestoreTarget) -> str:
    return target.member.vm.values.get("ipconfig0", "") if target.member and target.member.vm else ""


def describe_address_fix(target: RestoreTarget, vm: VmFacts | None) -> str:
    """Return instructions for giving the VM its old address as a static one."""
    previous = _old_ip_config(target)
    setting = previous if static_address(previous) else f"ip={old_address(target)}/PREFIX,gw=ROUTER"
    vm_command = f" and on {vm.node}: qm set {vm.vmid} --ipconfig0 {setting}" if vm else ""
    return f"set {target.config.key('CLOUD_IP_CONFIG')}={setting}{vm_command}"
