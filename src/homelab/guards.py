"""Reasons not to delete or rebuild a VM, each with the command or setting that resolves it. Pure functions."""

from __future__ import annotations

import re
from collections.abc import Iterator

from homelab.data_disk import drive_of, is_in_use
from homelab.model import (
    MEMBER_TAGS,
    PASSTHROUGH_KEY,
    RENAMING,
    TAG,
    TAG_AGENT,
    TAG_SERVER,
    Attachments,
    DeletionRisks,
    Drive,
    Guard,
    K3sFacts,
    K3sNode,
    NodeFacts,
    Stakes,
    VmConfig,
    VmFacts,
)
from homelab.program import command
from homelab.settings import NodeConfig, Request, Role
from homelab.state import notes

SYSTEM_DRIVES = ("efidisk", "tpmstate")
MIN_VOTERS = 3
MAX_NAMED = 5
OWNER = re.compile(r"\bvm-(\d+)-")
"""Captures the VMID in a volume's name. Only with that VM does Proxmox destroy the volume."""
OF_KUBERNETES = re.compile(r"\bvm-\d+-pvc-")
"""A volume of the Proxmox CSI driver: k3s has it plugged in wherever the pods are that use it."""
LONGHORN = "/var/lib/longhorn"
NO_RISKS = DeletionRisks()
RESTORE_SERVERS = "bring the other servers to Ready: kubectl get nodes"


def of_node(node: NodeFacts, k3s: K3sFacts, request: Request) -> NodeFacts:
    """The node with the guards that its stakes lead to, apart from those that an option overrides."""
    stakes, name = node.stakes, node.config.vm_name
    if stakes is None:
        return node
    if node.is_half_made:
        found = against_deleting(node.found, name, k3s, stakes, _consent_to_replace(name))
    else:
        found = against_new_system(node.found, node.config, k3s, stakes, request)
    if unread := stakes.unread_names:
        found += (Guard("the names of some VMs cannot be read, so another VM may have the same name", unread.cure),)
    left = not_overridden(found, request, node.config.number)
    return node._replace(guards=left, overridden=tuple(guard for guard in found if guard not in left))


def against_deleting(vm: VmFacts, name: str, k3s: K3sFacts, stakes: Stakes, consent: str) -> tuple[Guard, ...]:
    """`name` is the one that it should have; `consent` is the command that accepts the loss of local data."""
    return (*proxmox_guards(vm, name, stakes.attached), *_against_leaving(vm, k3s, stakes, consent))


def against_new_system(
    vm: VmFacts, node: NodeConfig, k3s: K3sFacts, stakes: Stakes, request: Request
) -> tuple[Guard, ...]:
    """Fewer than against deleting, since the VM and all its disks stay."""
    name, is_undone = node.vm_name, node.number in request.undone
    consent = "" if is_undone else _consent_to_replace(name)
    found = rebuild_guards(vm, name, stakes.attached, is_named=node.number in request.replaced - request.unnamed)
    if stakes.keeps_member and not stakes.has_new_cluster:
        return (*found, *same_member_guards(vm, k3s, stakes.risks, consent))
    of_k3s = _against_leaving(vm, k3s, stakes, consent)
    if not is_in_use(vm.config):  # else it joins anew with the volumes on its data disk
        move = f"when the VM runs, give that data a disk of its own: {command(f'data-disk {name}')}"
        cured = (one._replace(cure=f"{move}; or {one.cure}") if one.is_data else one for one in of_k3s)
        of_k3s = (*moving_guard(vm), *cured)
    return (*found, *(respected_by_leaving(of_k3s) if node.role is Role.AGENT or is_undone else of_k3s))


def _against_leaving(vm: VmFacts, k3s: K3sFacts, stakes: Stakes, consent: str) -> tuple[Guard, ...]:
    creating = (new_cluster_guard(vm),) if stakes.has_new_cluster else ()
    return (*creating, *k3s_guards(vm, k3s, stakes.risks, is_resumed=stakes.is_begun, consent=consent))


def _consent_to_replace(name: str) -> str:
    return command(f"--replace {name} --allow-data-loss {name}")


def not_overridden(found: tuple[Guard, ...], request: Request, number: int | None) -> tuple[Guard, ...]:
    """The guards that hold whatever the command line says about the node with this number."""
    left = respected_by_allow_data_loss(found) if number in request.data_loss else found
    return respected_by_force_replace(left) if number in request.forced else left


def new_cluster_guard(vm: VmFacts) -> Guard:
    """For the VM on which an earlier run began to create the cluster."""
    cure = f"finish that: {command('create-cluster')}"
    if not was_member(vm):  # else the cluster exists, and --force respects it
        cure += f"; to give it up: {command(f'delete-vm {vm.node} {vm.vmid} --force')}"
    return Guard("a k3s cluster is being created on it", cure, is_of_k3s=True)


def proxmox_guards(vm: VmFacts, expected_name: str, attached: Attachments) -> tuple[Guard, ...]:
    """The reasons found in Proxmox not to delete the VM."""
    found = (
        *_state_guards(vm, expected_name, attached, is_deleted=True),
        *_config_guards(vm, attached.current_config),
        *_missing_disk_guards(vm, attached.missing_disks),
        *_attachment_guards(vm, attached),
    )
    return tuple(_at_its_node(vm, one) for one in found)


def _at_its_node(vm: VmFacts, guard: Guard) -> Guard:
    """The only node where qm knows the VM."""
    return guard._replace(cure=f"on {vm.node}: {guard.cure}") if guard.cure.startswith("qm ") else guard


def rebuild_guards(
    vm: VmFacts, expected_name: str, attached: Attachments, *, is_named: bool = False
) -> tuple[Guard, ...]:
    """The reasons found in Proxmox not to give the VM a new system. All else that it has stays in it.

    What a person has added needs drivers or mounts that a new system lacks, so the VM is rebuilt only if it `is_named`.
    """
    in_use = {drive.volume for drive in vm.config.drives if drive not in vm.config.unused_drives}
    missing = attached.missing_disks
    found = [
        *_state_guards(vm, expected_name, attached),
        *plugged_in_twice(vm),
        *_missing_disk_guards(vm, None if missing is None else tuple(one for one in missing if one in in_use)),
        *_lost_data_disk_guards(vm, missing or ()),
    ]
    if not is_named:
        found += [] if attached.current_config else [_unreadable_config(vm)]
        cure = command(f"--replace {vm.config.name}")
        added = additions(vm, attached.current_config)
        found += [Guard(sentence, cure) for key, sentence in added.items() if not key.startswith("unused")]
    return tuple(_at_its_node(vm, one) for one in found)


def _state_guards(
    vm: VmFacts, expected_name: str, attached: Attachments, *, is_deleted: bool = False
) -> Iterator[Guard]:
    if vm.config.is_template:
        yield Guard(
            "it is a template",
            f"give the template another name: qm set {vm.vmid} --name NAME; or set another VM_NAME_n",
            is_absolute=True,
        )
    if attached.runs_homelab:
        yield Guard("homelab runs on it", "run homelab on another machine", is_absolute=True)
    if vm.config.is_protected and is_deleted:
        yield Guard("its protection is on", f"qm set {vm.vmid} --protection 0", is_absolute=True)
    if vm.status.lock and not vm.is_locked_by_creation:
        yield Guard(
            f"it is locked ({vm.status.lock})",
            unlocking(vm),
            is_absolute=True,
        )
    if vm.status.is_ha_managed:
        cure = (
            f"ha-manager set vm:{vm.vmid} --state started (after an error: disabled first); only to have it replaced: "
            f"ha-manager remove vm:{vm.vmid}"
        )
        yield Guard("it is managed by Proxmox HA", cure, is_absolute=True)
    if vm.config.name.lower() != expected_name:
        yield Guard(
            f"its name is {vm.config.name or '(none)'}, not {expected_name}",
            f"set VM_NAME_n to {vm.config.name or 'its name'} if it is the right VM",
        )


def plugged_in_twice(vm: VmFacts) -> Iterator[Guard]:
    """Reasons why the VM can neither start nor get a new system, which would have the old one on another disk.

    Taking one of the two out is safe: Proxmox does not list a volume as unused while the VM has it elsewhere.
    """
    disks = [one for one in vm.config.drives if not one.is_cdrom and one not in vm.config.unused_drives]
    own = (vm.config.system_drive, drive_of(vm.config))
    slots: dict[str, str] = {}
    for disk in sorted(disks, key=lambda one: one not in own):
        if (slot := slots.setdefault(disk.volume, disk.key)) != disk.key:
            sentence = f"its disk {disk.volume} is plugged in twice ({slot} and {disk.key})"
            yield Guard(sentence, f"on {vm.node}: qm set {vm.vmid} --delete {disk.key}", is_absolute=True)


def _config_guards(vm: VmFacts, current_config: VmConfig | None) -> Iterator[Guard]:
    configs = (vm.config, current_config or VmConfig({}))
    own = {drive.key for config in configs for drive in config.drives if _is_destroyed_with(vm, drive)}
    for key, sentence in additions(vm, current_config).items():
        cure = f"qm set {vm.vmid} --delete {key} while it is off, and add it again afterwards"
        if key in own:
            cure = f"to give it to another VM: qm disk move {vm.vmid} {key} --target-vmid OTHER --target-disk scsi1"
        yield Guard(sentence, cure)


def _is_destroyed_with(vm: VmFacts, drive: Drive) -> bool:
    """Not if it is a disk of the host, or a volume of another VM."""
    owner = OWNER.search(drive.volume)
    return not drive.volume.startswith("/") and (owner is None or int(owner[1]) == vm.vmid)


def additions(vm: VmFacts, current_config: VmConfig | None) -> dict[str, str]:
    """The data disks and host hardware that a person has added to the VM: a sentence for each, by its key.

    Looks at the config with and without pending changes, since either may name something that would be lost.
    """
    configs = (vm.config, current_config or VmConfig({}))
    disks = {drive.volume: drive for config in configs for drive in data_drives(config)}
    devices = {key: text for config in configs for key, text in config.values.items() if _is_host_device(key, text)}
    return {
        **{drive.key: f"it has the data disk {drive.key} ({drive.volume})" for drive in disks.values()},
        **{key: f"it uses host hardware ({key}: {text})" for key, text in sorted(devices.items())},
    }


def _is_host_device(key: str, text: str) -> bool:
    """A serial port counts only if it is a device; usually it is a socket."""
    return bool(PASSTHROUGH_KEY.fullmatch(key)) or (key.startswith("serial") and text.startswith("/dev/"))


def data_drives(config: VmConfig) -> tuple[Drive, ...]:
    """What a person has added: no system disk, present or past, nor homelab's data disk, a CD, EFI or TPM state.

    A volume of the cluster is none either: it is not destroyed with the VM, and its pods get it wherever they go.
    """
    disks = [drive for drive in config.drives if not drive.is_cdrom and not drive.key.startswith(SYSTEM_DRIVES)]
    past = {old.volume for old in notes.read(config).old_systems}
    kept = {disk.volume for disk in config.unused_drives} & past  # a new disk may have the name of a deleted one
    own = {drive.volume for drive in (config.system_drive, drive_of(config)) if drive}
    return tuple(disk for disk in disks if disk.volume not in own | kept and not OF_KUBERNETES.search(disk.volume))


def _missing_disk_guards(vm: VmFacts, missing: tuple[str, ...] | None) -> Iterator[Guard]:
    if missing is None:
        needed = "Datastore.Audit on their storages and VM.Config.Disk on the VM"
        by_token = f"if SSH to {vm.node} does not work, the API token needs {needed}"
        yield _unreadable(vm, "disks", f"qm config {vm.vmid}; pvesm status; {by_token}")
    elif missing:
        yield Guard(
            f"its disk is missing from its storage ({', '.join(missing)})",
            f"check that its storage is mounted on {vm.node}; "
            "if the disk is lost for good: " + command(f"--force-replace {vm.config.name}"),
            is_missing_disk=True,
        )


def _lost_data_disk_guards(vm: VmFacts, missing: tuple[str, ...]) -> Iterator[Guard]:
    """A new system takes the place of the system disk alone: the VM would not start with it."""
    drive = drive_of(vm.config)
    if drive and drive.volume in missing:
        without = f"qm set {vm.vmid} --delete {drive.key}; then {command(f'--force-replace {vm.config.name}')}"
        yield Guard(
            "its k3s data is on a disk that is missing",
            f"restore the VM from a backup; or, to do without that data, on {vm.node}: {without}",
            is_absolute=True,
        )


def _unreadable_config(vm: VmFacts) -> Guard:
    return _unreadable(vm, "current config", f"qm config {vm.vmid} --current")


def _attachment_guards(vm: VmFacts, attached: Attachments) -> Iterator[Guard]:
    vmid = vm.vmid
    if attached.current_config is None:
        yield _unreadable_config(vm)
    if attached.has_snapshots is None:
        yield _unreadable(vm, "snapshots", f"qm listsnapshot {vmid}")
    elif attached.has_snapshots:
        yield Guard("it has snapshots", f"qm listsnapshot {vmid}, then qm delsnapshot {vmid} NAME")
    if attached.replication_jobs is None:
        yield _unreadable(vm, "replication jobs", "pvesr list")
    elif attached.replication_jobs:
        jobs = ", ".join(attached.replication_jobs)
        yield Guard(f"it is replicated ({jobs})", unreplicating(attached.replication_jobs), is_absolute=True)
    if attached.firewall is None:
        yield _unreadable(vm, "firewall settings", f"cat /etc/pve/firewall/{vmid}.fw")
    elif attached.firewall:
        yield Guard(
            f"it has its own firewall settings ({', '.join(attached.firewall)})",
            f"note them down and remove /etc/pve/firewall/{vmid}.fw",
        )
    if attached.acl_paths is None:
        yield _unreadable(vm, "permissions", "pveum acl list")
    elif attached.acl_paths:
        yield Guard(
            "it has its own permissions",
            f"give them on a pool that holds the VM, then take those on {attached.acl_paths[0]} away: "
            "pveum acl list; pveum acl delete",
        )


def unreplicating(jobs: tuple[str, ...]) -> str:
    """How to end replication jobs. Without --keep, the copies on the other nodes are deleted too."""
    ends = "; ".join(f"pvesr delete {job} --keep 1" for job in jobs)
    return f"{ends}; then run again when pvesr list no longer shows it"


def unlocking(vm: VmFacts) -> str:
    """What to do about a VM's lock."""
    if vm.status.lock == "suspended":
        return f"it hibernates, and goes on with, on {vm.node}: qm start {vm.vmid}"
    return f"wait for the {vm.status.lock} to end; if nothing is running, on {vm.node}: qm unlock {vm.vmid}"


def _marking_agent(vm: VmFacts) -> str:
    tags = ";".join(sorted(vm.config.tags - {TAG_SERVER} | {TAG, TAG_AGENT}))
    return f"on {vm.node}: qm set {vm.vmid} --tags '{tags}'"


def _unreadable(vm: VmFacts, what: str, command: str) -> Guard:
    return Guard(f"its {what} cannot be read", f"to see why, on {vm.node}: {command}")


def k3s_guards(
    vm: VmFacts, k3s: K3sFacts, risks: DeletionRisks = NO_RISKS, *, is_resumed: bool = False, consent: str = ""
) -> tuple[Guard, ...]:
    """The reasons found in k3s: unknown membership, a name conflict, etcd's quorum, local data.

    `is_resumed`: an earlier run had checked them and begun to remove the VM from k3s. `consent` is the command that
    accepts the loss of local data, if there is one.
    """
    found = _k3s_guards(vm, k3s, risks, consent, is_resumed=is_resumed)
    return tuple(guard._replace(is_of_k3s=True) for guard in found)


def _k3s_guards(
    vm: VmFacts, k3s: K3sFacts, risks: DeletionRisks, consent: str, *, is_resumed: bool
) -> tuple[Guard, ...]:
    if not k3s.is_wanted:
        return (_no_cluster_configured_guard(),) if was_member(vm) else ()
    if k3s.problem:
        return (
            Guard(
                "k3s cannot be asked, and this VM may be a member",
                f"{k3s.problem.cure or 'make K3S_EXISTING_NODE_IP answer'}, then run again",
            ),
        )
    if is_resumed and vm.config.uuid not in {node.system_uuid for node in k3s.nodes}:
        return (*_namesake_guards(vm, k3s), *_quorum_guards(k3s))
    if risks.other_cluster != "":
        return (_other_cluster_guard(risks.other_cluster, k3s),)
    return (*_known_member_guards(vm, k3s, risks), *_data_guards(risks, consent))


def moving_guard(vm: VmFacts) -> tuple[Guard, ...]:
    """For a VM whose data disk is not known to be in use: k3s may have its data on either disk."""
    if drive_of(vm.config) is None or is_in_use(vm.config):
        return ()
    cure = f"when it runs: {command(f'data-disk {vm.config.name.lower()}')}"
    return (Guard("its k3s data is on the way to a disk of its own", cure, is_of_k3s=True, is_data=True),)


def same_member_guards(vm: VmFacts, k3s: K3sFacts, risks: DeletionRisks, consent: str) -> tuple[Guard, ...]:
    """The reasons found in k3s not to give a VM a new system on which it goes on as the same member.

    It takes nothing from the cluster, which need not even answer: only volumes on the system disk would be missing.
    """
    found = (*_namesake_guards(vm, k3s), *_data_guards(risks, consent))
    if risks.movable:
        moving = f"once it runs, this brings {', '.join(risks.movable)} along: {command('renew', vm.config.name)}"
        found = tuple(one._replace(cure=f"{moving}; or {one.cure}") if one.is_data else one for one in found)
    return tuple(guard._replace(is_of_k3s=True) for guard in found)


def was_member(vm: VmFacts) -> bool:
    """Do its tags or notes say that it has joined a k3s cluster?"""
    return bool(MEMBER_TAGS & vm.config.tags or notes.read(vm.config).cluster)


def _data_guards(risks: DeletionRisks, consent: str) -> Iterator[Guard]:
    accepted = f"; to accept the loss: {consent}" if consent else ""
    if risks.data is None:
        cure = f"look for it with: kubectl get pv,pods -A -o wide; then run again{accepted}"
        yield Guard("the data bound to its Node cannot be read", cure, is_data=True)
    elif risks.data:
        more = len(risks.data) - MAX_NAMED
        named = ", ".join(risks.data[:MAX_NAMED]) + (f" and {more} more" if more > 0 else "")
        where = "kubectl get pv -o wide"
        if any(LONGHORN in one for one in risks.data):
            where = "copies elsewhere: kubectl -n longhorn-system get replicas.longhorn.io -o wide"
        cure = f"back it up or move it to another Node ({where}){accepted}"
        yield Guard(f"data that exists only on this VM would be lost: {named}", cure, is_data=True)


def _quorum_guards(k3s: K3sFacts) -> Iterator[Guard]:
    """For a VM that has already been removed from the cluster."""
    healthy, voters = len(k3s.healthy_voters), len(k3s.voters)
    if voters and healthy <= voters // 2:
        yield Guard(
            f"etcd has lost its quorum without it ({healthy} of {voters} voters are healthy)",
            RESTORE_SERVERS,
        )


def _other_cluster_guard(ca_hash: str | None, k3s: K3sFacts) -> Guard:
    """`ca_hash` is None if the VM's notes do not say which cluster it joined."""
    return Guard(
        f"it is a member of k3s cluster {ca_hash}, not of the one at {k3s.server_address}"
        if ca_hash
        else f"it is a member of a k3s cluster, but the one at {k3s.server_address} does not know it",
        f"set K3S_EXISTING_NODE_IP to a server of its cluster; if that is gone for good: {command('forget-cluster')}",
    )


def _no_cluster_configured_guard() -> Guard:
    return Guard(
        "it was joined to a k3s cluster, and K3S_EXISTING_NODE_IP is not set",
        "set K3S_EXISTING_NODE_IP so that its membership can be ended properly; "
        f"if its cluster is gone for good: {command('forget-cluster')}",
    )


def _known_member_guards(vm: VmFacts, k3s: K3sFacts, risks: DeletionRisks) -> Iterator[Guard]:
    name = vm.config.name.lower()
    node = k3s.node(name)
    yield from _namesake_guards(vm, k3s)
    yield from _join_server_guards(vm, node, k3s)
    own = [node for node in k3s.nodes if node.name == name or node.system_uuid == vm.config.uuid]
    if TAG_SERVER in vm.config.tags or any(node.is_server for node in own):
        yield from _server_guards(vm, {node.name for node in own}, k3s, risks)


def _namesake_guards(vm: VmFacts, k3s: K3sFacts) -> Iterator[Guard]:
    name = vm.config.name.lower()
    node = k3s.node(name)
    if node and node.is_ready and node.system_uuid != vm.config.uuid:
        yield Guard(
            f"another machine is already a Ready Node named {name}",
            f"kubectl get node {name} -o wide shows which; {RENAMING}",
        )


def _join_server_guards(vm: VmFacts, node: K3sNode | None, k3s: K3sFacts) -> Iterator[Guard]:
    """VMs join through the servers of K3S_EXISTING_NODE_IP, so the last one listed there has to stay."""
    if k3s.has_other_join_server(vm.config.uuid):
        return
    cure = "set K3S_EXISTING_NODE_IP to another Ready server, or add one to it"
    holder = k3s.answering_node
    if holder is None and (node.is_server if node else TAG_SERVER in vm.config.tags):
        yield Guard(
            f"it may be the server at K3S_EXISTING_NODE_IP ({k3s.server_address}): no Node has that address",
            f"{cure}, by the address that kubectl get nodes -o wide shows",
        )
    elif holder and (holder == node or holder.system_uuid == vm.config.uuid):
        yield Guard(
            f"it is the server at K3S_EXISTING_NODE_IP ({k3s.server_address}), and no other Ready server is listed",
            cure,
        )


def _server_guards(vm: VmFacts, own: set[str], k3s: K3sFacts, risks: DeletionRisks) -> Iterator[Guard]:
    """`own` are the names of the Nodes that are this VM or have its name; without any it is no voter."""
    was_server = "it is or was a k3s server"
    healthy = {voter.name for voter in k3s.healthy_voters} | own
    if others_down := [node.name for node in k3s.nodes if node.is_etcd and node.name not in healthy]:
        names = ", ".join(others_down)
        yield Guard(f"{was_server}, and another etcd member is unhealthy or not a voter yet ({names})", RESTORE_SERVERS)
    elif own and len(k3s.voters) < MIN_VOTERS:
        cure = "first make another node a server (K3S_ROLE_n=server)"
        may_leave = vm.is_running and len(k3s.healthy_voters) == 2
        if may_leave:
            cure += f"; without a third node, set K3S_ROLE_n=agent for it: {command(f'--replace {vm.config.name}')}"
        yield Guard(
            f"{was_server}, and etcd has only {len(k3s.voters)} of the {MIN_VOTERS} voters that it needs to lose one",
            cure,
            may_leave=may_leave,
        )
    if risks.nodeless_members is None:
        yield Guard(
            f"{was_server}, and etcd's members cannot be read",
            "check on a server: sudo curl -sk https://127.0.0.1:6443/db/info; then run again",
        )
    elif risks.nodeless_members:
        yield Guard(
            f"{was_server}, and etcd has a member without a Node ({', '.join(risks.nodeless_members)})",
            "if its machine is gone for good, remove the member with etcdctl (RUNBOOK.md tells how), then run again",
        )


def loss_guards(vm: VmFacts, k3s: K3sFacts, risks: DeletionRisks = NO_RISKS) -> tuple[Guard, ...]:
    """Reasons that even `delete_vm --force` respects: without this VM the cluster would be, or might be, lost."""
    may_be_server, is_server = k3s.role_tag(vm) != TAG_AGENT, k3s.knows_as_server(vm)
    if not k3s.is_wanted and was_member(vm) and may_be_server:
        guard = _no_cluster_configured_guard()
        by_tag = "" if is_server else f"; or, if it is no server that is needed, {_marking_agent(vm)}"
        return (guard._replace(cure=f"{guard.cure}{by_tag}"),)
    if k3s.problem and may_be_server:
        start = "" if vm.is_running else f"{starting(vm)}, since k3s may need it to answer; else "
        otherwise = f"if it is no server, {_marking_agent(vm)}"
        if is_server:
            otherwise = f"if its cluster is gone for good: {command('forget-cluster')}"
        return (
            Guard(
                "k3s cannot be asked, and if this VM is a server, etcd may lose its quorum",
                f"{start}make K3S_EXISTING_NODE_IP answer; {otherwise}",
            ),
        )
    node = _own_server(vm, k3s)
    return tuple(_loss_guards(vm, node, k3s, len(risks.nodeless_members or ()))) if node else ()


def _own_server(vm: VmFacts, k3s: K3sFacts) -> K3sNode | None:
    """The VM's own Node, if it is a server."""
    return next((node for node in k3s.nodes if node.is_server and node.system_uuid == vm.config.uuid), None)


def _loss_guards(vm: VmFacts, node: K3sNode, k3s: K3sFacts, extra_voters: int) -> Iterator[Guard]:
    if not any(other.is_server and other.is_ready for other in k3s.nodes if other != node):
        yield Guard("it is the last Ready server of the k3s cluster", RESTORE_SERVERS)
    elif k3s.answering_node == node and not k3s.has_other_join_server(node.system_uuid):
        yield Guard(
            f"it cannot be removed from k3s through K3S_EXISTING_NODE_IP ({k3s.server_address}), which is this VM",
            "set K3S_EXISTING_NODE_IP to another Ready server, or add one to it",
        )
    elif node.is_etcd_voter and not k3s.has_quorum_after_removal(node, extra_voters=extra_voters):
        left = sum(voter != node for voter in k3s.healthy_voters)
        yield Guard(
            f"etcd would lose its quorum: only {left} of the remaining voters {'is' if left == 1 else 'are'} healthy",
            RESTORE_SERVERS,
        )
    elif (
        node.is_etcd_voter
        and not k3s.has_quorum_while_off(node, extra_voters=extra_voters)
        and not (vm.is_running and node.is_ready)
    ):
        cure = RESTORE_SERVERS if vm.is_running else starting(vm)
        yield Guard("etcd has no quorum without it, so it cannot be removed from etcd", cure)


def starting(vm: VmFacts) -> str:
    """How to bring up a VM that is stopped or paused, as it is."""
    word = "resume" if vm.status.status == "running" else "start"
    return f"{word} it, on {vm.node}: qm {word} {vm.vmid}"


def must_leave_etcd_before_stop(vm: VmFacts, k3s: K3sFacts, risks: DeletionRisks = NO_RISKS) -> bool:
    """Would etcd lose its quorum as soon as the VM is stopped? Then it has to leave etcd while it still runs."""
    node = _own_server(vm, k3s)
    if node is None or not node.is_etcd_voter:
        return False
    return not k3s.has_quorum_while_off(node, extra_voters=len(risks.nodeless_members or ()))


def combined(guards: tuple[Guard, ...]) -> tuple[str, str]:
    """All sentences in one text, and all cures in another."""
    return "; ".join(guard.sentence for guard in guards), "; ".join(dict.fromkeys(guard.cure for guard in guards))


def respected_by_leaving(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that a server respects which is to be one no longer: all but that the other one would be alone."""
    return tuple(guard for guard in guards if not guard.may_leave)


def respected_by_force_replace(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that --force-replace respects: template, protection, lock, and those of k3s."""
    return tuple(guard for guard in guards if guard.is_absolute or guard.is_of_k3s)


def respected_by_force_delete(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that `delete_vm --force` respects: template, protection, lock and local data. See also loss_guards."""
    return tuple(guard for guard in guards if guard.is_absolute or guard.is_data)


def respected_by_allow_data_loss(guards: tuple[Guard, ...]) -> tuple[Guard, ...]:
    """The guards that --allow-data-loss respects: all but those about local data."""
    return tuple(guard for guard in guards if not guard.is_data)
