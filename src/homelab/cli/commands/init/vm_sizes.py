"""Predicts the size and the role of each proposed VM, with the functions that a run uses. Pure."""

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from homelab.cli.commands.init.hosts import DiscoveredNode
from homelab.errors import NodeFailed, Problem
from homelab.k3s_manager.nodes.role_preview import preview_new_cluster
from homelab.model import MIB, VmSize
from homelab.model.settings import Config, NodeConfig, Role
from homelab.planning.specification.vm_spec import compute_cores, compute_memory_mib
from homelab.vm_manager.preflight.capacity import MemoryDemand, MemorySupply, divide_memory


class ProposedVm(NamedTuple):
    """One row of the table."""

    node: DiscoveredNode
    config: NodeConfig
    role: Role | None
    """None if that depends on an existing cluster."""
    size: VmSize | None = None
    """None if the VM exists or does not fit, or if its host's size is unknown."""
    problem: Problem | None = None
    """Why it does not fit."""


def describe_vms(settings: Config, nodes: Mapping[int, DiscoveredNode], *, is_new_cluster: bool) -> list[ProposedVm]:
    """Return the VMs of the blocks with these numbers, as a run with these settings would create them."""
    roles = preview_new_cluster(settings.nodes) if is_new_cluster else {}
    by_host: dict[str, list[ProposedVm]] = {}
    for block in settings.nodes:
        if node := nodes.get(block.number):
            by_host.setdefault(node.name, []).append(_size_alone(ProposedVm(node, block, roles.get(block.number))))
    return [vm for vms in by_host.values() for vm in _size_together(vms, vms[0].node.memory)]


def _size_alone(proposed: ProposedVm) -> ProposedVm:
    """Return the VM with the size that it would get as the only new one on its host, or with why it does not fit."""
    supply = proposed.node.memory
    if supply is None or proposed.node.existing_vm:
        return proposed
    try:
        cores = compute_cores(proposed.config, supply.host)
        memory_mib = compute_memory_mib(
            proposed.config, supply.host, reserve_mib=supply.reserve_mib, promised_bytes=supply.committed_mib * MIB
        )
    except NodeFailed as error:
        return proposed._replace(problem=error.problem)
    return proposed._replace(size=VmSize(cores, memory_mib, proposed.config.disk_bytes))


def _size_together(vms: Sequence[ProposedVm], supply: MemorySupply | None) -> Iterator[ProposedVm]:
    """Yield the VMs of one host with their shares of its memory, or with the problem if they do not fit together."""
    demands = [MemoryDemand(vm.config, vm.size.memory_mib) for vm in vms if vm.size]
    shares = divide_memory(demands, supply) if supply and demands else {}
    for vm in vms:
        if vm.size is None:
            yield vm
        elif isinstance(shares, Problem):
            yield vm._replace(size=None, problem=shares)
        else:
            yield vm._replace(size=vm.size._replace(memory_mib=shares[vm.config.number]))
