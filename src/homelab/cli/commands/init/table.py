"""Describes a proposal of `init`: a heading, one row for each VM, and the reason for every guess."""

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

from homelab.cli.command_table import CREATE_CLUSTER
from homelab.cli.commands.init.hosts import DiscoveredNode, VmNetwork
from homelab.cli.commands.init.networks import OWN
from homelab.cli.commands.init.node_keys import DHCP
from homelab.cli.commands.init.proposal import Proposal, Proposer
from homelab.cli.commands.init.storages import MIN_DISK_BYTES, best_storage, has_room
from homelab.cli.commands.init.vm_sizes import ProposedVm
from homelab.clients.proxmox.disks import DiskKind
from homelab.model import MIB
from homelab.model.settings import Role
from homelab.model.sizes import format_bytes
from homelab.planning.specification.vm_spec import MIN_MEMORY_MIB, static_address
from homelab.report.text import count_of
from homelab.vm_manager.preflight.storage import accepts_vm_disks

HEADER = ("HOST", "ROLE", "CORES", "MEMORY", "DISK", "ADDRESS")


def describe_proposal(proposer: Proposer, proposal: Proposal) -> list[str]:
    """Return the lines to print."""
    vms = proposal.vms
    new = [vm for vm in vms if not vm.node.existing_vm]
    kept = [vm for vm in vms if vm.node.existing_vm]
    return [
        _format_heading(proposer, proposal),
        "",
        *align([HEADER, *map(_format_row, vms)]),
        "",
        *([f"The existing VMs on {_join_hosts(kept)} keep their addresses and sizes."] if kept else []),
        *explain_skipped_hosts(proposer, [host for host in proposer.hosts if _is_left_out(host, proposal)]),
        *_explain_sizes(new),
        *_explain_storages(new),
        *_explain_networks(proposer, proposal, new),
        *proposal.failover.describe(),
        *_explain_addresses(proposer, proposal, new),
    ]


def align(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return indented lines, which are never wrapped. A column that is empty below its first row is left out."""
    # A table with a single row keeps the cells that are not empty.
    columns = [column for column in zip(*rows, strict=True) if any(column[1:] or column)]
    padded = [[cell.ljust(max(map(len, column))) for cell in column] for column in columns]
    return [f"  {'  '.join(row)}".rstrip() for row in zip(*padded, strict=True)]


def _format_heading(proposer: Proposer, proposal: Proposal) -> str:
    vms = count_of(len(proposal.vms), "VM")
    if proposer.others.nodes:
        return f"{vms} to add:"
    if servers := proposal.choices.servers:
        return f"{vms} for the k3s cluster at {servers.replace(',', ', ')}:"
    counts = Counter(vm.role for vm in proposal.vms)
    roles = " and ".join(count_of(counts[role], role.value) for role in (Role.SERVER, Role.AGENT) if counts[role])
    return f"A new k3s cluster with {roles or vms}:"


def _format_row(proposed: ProposedVm) -> tuple[str, ...]:
    storage = proposed.config.disk_storage
    kind = proposed.node.disk_kinds.get(storage)
    disk = f"{storage}, {kind.value}" if kind else storage
    cores = str(proposed.size.cores) if proposed.size else "?"
    memory = format_bytes(proposed.size.memory_mib * MIB) if proposed.size else "?"
    if existing := proposed.node.existing_vm:
        cores = str(existing.cores)
        memory = format_bytes(existing.memory_bytes)
    else:
        disk = f"{format_bytes(proposed.config.disk_bytes)} on {disk}"
    return (
        proposed.node.name,
        proposed.role.value if proposed.role else "",
        cores,
        memory,
        disk,
        _get_address(proposed) or "DHCP",
    )


def _get_address(proposed: ProposedVm) -> str | None:
    existing = proposed.node.existing_vm
    return static_address(existing.values.get("ipconfig0", "") if existing else proposed.config.ip_config)


def _join_hosts(vms: Iterable[ProposedVm]) -> str:
    return ", ".join(dict.fromkeys(vm.node.name for vm in vms))


# --- hosts and sizes --------------------------------------------------------------------------------------------------


def _is_left_out(host: DiscoveredNode, proposal: Proposal) -> bool:
    return not proposal.choices.hosts[host.name].vm_count


def explain_skipped_hosts(proposer: Proposer, hosts: Iterable[DiscoveredNode]) -> Iterator[str]:
    """Yield a sentence for each of these hosts that has no room for a VM."""
    for host in hosts:
        if proposer.has_room(host):
            continue
        if host.memory and host.lacks_memory(MIN_MEMORY_MIB):
            yield (
                f"Skipping {host.name}: a VM needs {format_bytes(MIN_MEMORY_MIB * MIB)} of memory, and the host and "
                f"its guests leave {format_bytes(max(host.memory.uncommitted_mib, 0) * MIB)}."
            )
        else:
            yield f"Skipping {host.name}: no storage for VM disks has {format_bytes(MIN_DISK_BYTES)} free."


def _explain_sizes(vms: Sequence[ProposedVm]) -> Iterator[str]:
    """Yield a sentence for the hosts that are too small, cannot be read, or have no memory left with these VMs."""
    for host, why in dict.fromkeys((vm.node.name, vm.problem.why) for vm in vms if vm.problem):
        yield f"{host} has no room for this: {why}."
    if unknown := [vm for vm in vms if vm.node.memory is None]:
        yield f"The size of {_join_hosts(unknown)} cannot be read, so a run will decide on cores and memory."

    left_mib = {vm.node.name: vm.node.memory.uncommitted_mib for vm in vms if vm.node.memory}
    for vm in vms:
        if vm.size:
            left_mib[vm.node.name] -= vm.size.memory_mib
    sized = [vm for vm in vms if vm.size]
    if full := [vm for vm in sized if left_mib[vm.node.name] == 0]:
        yield f"This leaves no memory for further guests on {_join_hosts(full)}."
    if overcommitted := [vm for vm in sized if left_mib[vm.node.name] < 0]:
        yield f"{_join_hosts(overcommitted)} will run out of memory if the other guests use all of theirs."


def _explain_storages(vms: Sequence[ProposedVm]) -> Iterator[str]:
    notes = (note for vm in vms for note in _explain_storage(vm.config.disk_storage, vm.node))
    yield from dict.fromkeys(notes)

    for host in {vm.node.name: vm.node for vm in vms}.values():
        for storage in host.storages:
            blocks = [vm.config for vm in vms if (vm.node.name, vm.config.disk_storage) == (host.name, storage.name)]
            if sum(block.disk_bytes for block in blocks) > storage.free_bytes:
                free = format_bytes(storage.free_bytes)
                yield f"{storage.name} on {host.name} has only {free} free, so it may fill up."


def _explain_storage(name: str, host: DiscoveredNode) -> Iterator[str]:
    """Yield a warning if the storage may be too slow for k3s."""
    kind = host.disk_kinds.get(name)
    alternative = _suggest_storage(name, host)
    if kind in (DiskKind.HARD_DISK, DiskKind.USB):
        disk = "a USB disk" if kind is DiskKind.USB else "a hard disk"
        yield f"{name} on {host.name} is on {disk}, which may be too slow for k3s.{alternative}"
    elif any(storage.name == name and storage.is_shared for storage in host.storages):
        yield f"{name} on {host.name} is a network storage, which may be too slow for k3s.{alternative}"
    elif kind is None and alternative:
        yield f"Proxmox does not say whether {name} on {host.name} is on a fast disk, as k3s needs.{alternative}"


def _suggest_storage(chosen: str, host: DiscoveredNode) -> str:
    """Return a further sentence about another local storage that may be faster, or nothing."""
    local = (storage for storage in host.storages if storage.name != chosen and not storage.is_shared)
    other = best_storage((one for one in local if accepts_vm_disks(one) and has_room(one)), host.disk_kinds)
    if other is None or host.is_slow(other):
        return ""
    if other.name in host.disk_kinds:
        return f" {other.name} is on an SSD."
    return f" If {other.name} is on an SSD, choose that storage instead."


# --- the network ------------------------------------------------------------------------------------------------------


def describe_users(proposer: Proposer, name: str) -> str:
    """Return who uses one of the networks, such as `used by all 6 of your guests`, or "" if nobody does."""
    total = len(proposer.networks.guests)
    count = dict(proposer.networks.options).get(name, 0)
    everyone = {1: "your guest", 2: "both of your guests"}.get(total, f"all {total} of your guests")
    guests = everyone if count == total else f"{count} of your {total} guests"
    hosts = "the host" if proposer.networks.is_standalone else "the hosts"
    users = [*([hosts] if name == OWN else []), *([guests] if count else [])]
    return f"used by {' and '.join(users)}" if users else ""


def _explain_networks(proposer: Proposer, proposal: Proposal, vms: Sequence[ProposedVm]) -> Iterator[str]:
    chosen = proposal.choices.network
    by_network: dict[VmNetwork, list[ProposedVm]] = {}
    for vm in vms:
        by_network.setdefault(vm.node.vm_network, []).append(vm)

    for network, group in by_network.items():
        where = f" on {_join_hosts(group)}" if len(by_network) > 1 else ""
        details = [network.name, f"{network.subnet} with gateway {network.gateway}" if network.gateway else ""]
        host = group[0].node
        is_other_network = chosen not in (OWN, network.name)
        if is_other_network and not (host.first_block or host.has_network(chosen)):
            details.append(f"because there is no {chosen}")
        elif not (proposer.others.nodes or proposal.choices.entered_network):
            details.append(describe_users(proposer, chosen))
        yield f"Network{where}: {', '.join(filter(None, details))}."


def _explain_addresses(proposer: Proposer, proposal: Proposal, vms: Sequence[ProposedVm]) -> Iterator[str]:
    """Yield why some VMs use DHCP, and then what the owner has to check about the static addresses."""
    by_reason: dict[str, list[ProposedVm]] = {}
    for vm in vms:
        if not _get_address(vm):
            by_reason.setdefault(_explain_dhcp(proposer, proposal, vm.node.vm_network), []).append(vm)
    for reason, group in by_reason.items():
        yield f"DHCP is used on {_join_hosts(group)}, because {reason}."
    if by_reason and not (proposer.others.nodes or proposal.choices.servers):
        yield f"A k3s server needs a fixed address. {CREATE_CLUSTER} shows the MAC addresses to reserve in your router."

    static = [vm for vm in vms if _get_address(vm)]
    if not static:
        return
    these = "this address" if len(static) == 1 else "these addresses"
    first = proposer.discovery.first_host
    probing_host = next((host for host in proposer.hosts if host.name == first.name), proposer.hosts[0])
    if not first.root:
        yield f"Without SSH, init could not ping {these}. Check that no other device has {_pronoun(static)}."
    elif remote := [network for vm in static if (network := vm.node.network) and not probing_host.is_in(network)]:
        yield f"{first.name} is not in {remote[0]}, so init could not fully check that the addresses there are free."
    yield f"Exclude {these} from your router's DHCP range."


def _pronoun(vms: Sequence[ProposedVm]) -> str:
    return "it" if len(vms) == 1 else "them"


def _explain_dhcp(proposer: Proposer, proposal: Proposal, network: VmNetwork) -> str:
    """Return why a VM in this network gets no static address, as a clause."""
    if proposal.choices.first_address == DHCP:
        return "you chose it"
    if proposer.others.nodes and not proposer.others.have_static_addresses and not proposal.choices.first_address:
        return "your other VMs use it"
    if network.subnet is None:
        return f"no host or guest has a fixed address on {network.name} that shows its subnet"
    if not network.gateway:
        return f"no host or guest has a gateway in {network.subnet}"
    return f"no free address was found in {network.subnet}"
