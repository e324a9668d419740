"""Decides whether a backup may be restored, and on which VM first. Pure functions."""

from __future__ import annotations

from collections.abc import Iterator

from homelab.cli.commands.create_cluster import KEY
from homelab.cli.commands.restore.inventory import Place, Survey
from homelab.errors import Problem
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.model import TAG_KEEP, Verdict, VmFacts
from homelab.model.settings import Config, Role, is_address
from homelab.planning.vm_spec import own_address, static_address
from homelab.runtime.invocation import command
from homelab.state import vm_notes

NOT_RESTORED = "nothing is restored"
AGAIN = "then the same command again"


def obstacles(survey: Survey, config: Config) -> tuple[Problem, ...]:
    """Why nothing may be restored: only the problems of the gravest kind."""
    return (
        tuple(_of_another_home(survey, config))[:1]
        or tuple(_living(survey))
        or (*(problem for node in config.dropped for problem in node.problems), *_unusable(survey))
        or tuple(_without_first_server(survey))
    )


def _of_another_home(survey: Survey, config: Config) -> Iterator[Problem]:
    cluster = survey.cluster
    known = survey.known
    members = survey.backup.manifest.members
    what = "the backup is from another home"
    other_file = "name a backup of this home, or that home's .env with --env"
    names = [member.name for member in members if member.vm]
    if names and not {node.vm_name for node in config.nodes} & set(names):
        why = f"its VMs are {', '.join(names)}, and .env has none of them"
        yield Problem(what, why, f"{other_file}; to bring it to another Proxmox, add the address of a node after FILE")
    give_up = f"{other_file}; only to give up the cluster of this one: {command('forget-cluster')}"
    if known and not known.is_same_as(cluster):
        yield Problem(what, f"its cluster has the CA {cluster.ca_hash}, that of this home {known.ca_hash}", give_up)
    for vm in (place.facts.vm for place in survey.places if place.facts.vm):
        if (ca_hash := membership_of(vm.config).ca_hash) and not cluster.is_called(ca_hash):
            yield Problem(what, f"its cluster has the CA {cluster.ca_hash}, that of {vm.title} {ca_hash}", give_up)
    listed = config.k3s.existing_servers
    saved = {one for member in members for one in (member.name, *member.addresses)}
    saved |= {one.strip() for one in survey.backup.env.get(KEY, "").split(",")}
    if known is None and listed and not saved & set(listed):
        why = f"{KEY} is {','.join(listed)}, where its cluster had no server"
        yield Problem(what, why, f"{other_file}; only to give up the cluster there: empty {KEY}")


def _living(survey: Survey) -> Iterator[Problem]:
    """Two clusters with the same names and the same CA would fight over their members and volumes."""
    servers = {server.name for server in survey.servers}
    vms = {place.name: place.facts.found for place in survey.places if survey.is_old_server(place)}
    strays = [(name, vm) for name, vm in survey.strays.items() if name in servers]
    running = [(name, vm) for name, vm in (*vms.items(), *strays) if vm.status.status != "stopped"]
    others = {name: address for name, address in survey.answering.items() if name not in dict(running)}
    if not running and not others:
        return
    signs = [f"{vm.title} runs" for _, vm in running] + [f"{name} answers at {at}" for name, at in others.items()]
    ends = [f"on {vm.node}: qm shutdown {vm.vmid}" for _, vm in running] + [f"switch {name} off" for name in others]
    yield Problem(
        f"{NOT_RESTORED} beside a k3s server that lives",
        ", ".join(signs),
        f"this brings missing VMs back: {command()}; only if the cluster is lost, or is to go back to the backup: "
        f"{'; '.join(ends)}; {AGAIN}",
    )


def _unusable(survey: Survey) -> Iterator[Problem]:
    for place in survey.places:
        facts = place.facts
        vm = place.facts.vm
        without = f"to do without {facts.name}: {place.config.key('NODE_ENABLED')}=0"
        if facts.verdict in (Verdict.UNREACHABLE, Verdict.UNKNOWN):
            what = f"{vm.title} cannot be used" if vm else f"Proxmox does not say that VM {place.name} is off or gone"
            yield Problem(what, facts.reason, "; ".join(filter(None, (facts.cure, without))))
        elif vm and (why_not := _why_not_started(vm)):
            yield Problem(f"{vm.title} cannot be used", why_not[0], f"{why_not[1]}; {without}")
        elif vm is None and (stray := survey.strays.get(place.name)):
            cure = f"on {stray.node}: qm set {stray.vmid} --name {place.name}; {AGAIN}"
            yield Problem(f"{place.name} is not made a second time", f"{stray.title} has its system UUID", cure)


def _why_not_started(vm: VmFacts) -> tuple[str, str] | None:
    """The reason and its cure."""
    if (record := vm_notes.read(vm.config)).rebuild and not record.is_rebuild_over:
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


def first_server(survey: Survey) -> Place:
    """The VM that gets the database. Raises StopIteration if there are `obstacles`."""
    return next(place for place in _candidates(survey) if _other_address(survey, place) is None)


def old_address(place: Place) -> str:
    """That of its Node in the backup; empty if there is none."""
    return next(filter(is_address, place.member.addresses if place.member else ()), "")


def _candidates(survey: Survey) -> list[Place]:
    """The servers whose settings are in the backup, beginning with the one whose database it has."""
    saved = {server.name for server in survey.backup.servers}
    taken_on = survey.backup.manifest.taken_on
    places = (one for one in survey.places if one.member and one.name in saved and one.config.role is not Role.AGENT)
    return sorted(places, key=lambda place: place.name != taken_on)


def _without_first_server(survey: Survey) -> Iterator[Problem]:
    problems = [_other_address(survey, place) for place in _candidates(survey)]
    if not problems:
        names = " or ".join(server.name for server in survey.backup.servers)
        cure = f"give a node the VM {names} (VM_NAME_n), with its old address, and not as an agent; {AGAIN}"
        yield Problem(NOT_RESTORED, "none of the k3s servers in the backup is a VM of .env", cure)
    elif all(problems):
        yield from filter(None, problems[:1])


def _other_address(survey: Survey, place: Place) -> Problem | None:
    """That the server would not have its old address, without which k3s never finishes loading a snapshot."""
    vm = place.facts.vm
    then = static_address(_old_ip_config(place))
    now = own_address(place.config, vm.config) if vm else static_address(place.config.ip_config)
    if not survey.backup.manifest.has_etcd or now in (then, old_address(place)):
        return None
    why = f"k3s loads the snapshot only at {old_address(place)}, and the VM would have {now or 'one from DHCP'}"
    return Problem(f"{place.name} needs its old address", why, f"{setting_address(place, vm)}; {AGAIN}")


def _old_ip_config(place: Place) -> str:
    return place.member.vm.values.get("ipconfig0", "") if place.member and place.member.vm else ""


def setting_address(place: Place, vm: VmFacts | None) -> str:
    """How to give the VM its old address as a static one."""
    before = _old_ip_config(place)
    setting = before if static_address(before) else f"ip={old_address(place)}/PREFIX,gw=ROUTER"
    in_vm = f" and on {vm.node}: qm set {vm.vmid} --ipconfig0 {setting}" if vm else ""
    return f"set {place.config.key('CLOUD_IP_CONFIG')}={setting}{in_vm}"
