"""Resolves a name on the command line to a node. It may be the node's name, its VM's name or its VM's VMID."""

import re
from collections.abc import Iterable, Mapping
from dataclasses import replace
from difflib import get_close_matches
from types import MappingProxyType

from homelab.errors import ConfigError, Problem
from homelab.model.settings import Config, DroppedNode, NodeConfig, Operation, Request, RequestByName, VmRequest

NO_VMIDS: Mapping[int, int] = MappingProxyType({})


def node_numbers_by_name(config: Config, vmids: Mapping[int, int] = NO_VMIDS) -> dict[str, frozenset[int]]:
    """Map every lower-case name of a Proxmox host or a VM to the numbers of the blocks that it selects.

    `vmids` has the VMIDs that Proxmox reports, by block number, and overrides VMID_n. If a node and a VM have the same
    name, the node wins.
    """
    blocks = _list_blocks(config)
    on_node: dict[str, frozenset[int]] = {}
    for block in blocks:
        on_node[block.home.lower()] = on_node.get(block.home.lower(), frozenset()) | {block.number}
    vmid_by_number = {node.number: node.vmid for node in config.nodes if node.vmid} | dict(vmids)

    # A later line wins. A VMID or a VM's name selects one block, and each name of a host selects all of its blocks.
    return (
        {str(vmid): frozenset({number}) for number, vmid in vmid_by_number.items()}
        | {block.vm_name.lower(): frozenset({block.number}) for block in blocks if block.vm_name}
        | {node.vm_named_after.lower(): on_node[node.home.lower()] for node in config.nodes if node.vm_named_after}
        | {node.host.lower(): on_node[node.home.lower()] for node in config.nodes if node.host}
        | on_node
    )


def find_one_vm(config: Config, option: str, name: str, vmids: Mapping[int, int] = NO_VMIDS) -> int | Problem:
    """Return the block number of the VM that the name after this option or command means, or why there is none."""
    numbers = node_numbers_by_name(config, vmids).get(name.lower())
    if numbers is None:
        return unknown_name_problem(config, name, vmids)

    blocks = [block for block in _list_blocks(config) if block.number in numbers]
    # A host's name selects all of its VMs. If one of them has that name too, it is the one that is meant.
    candidates = [block for block in blocks if block.vm_name == name.lower()] or blocks
    if len(candidates) == 1:
        return candidates[0].number
    names = ", ".join(block.vm_name or f"NODE_{block.number}" for block in candidates)
    return Problem(
        f"{option} {name} is ambiguous",
        f"Proxmox host {candidates[0].home} has several VMs: {names}",
        "Use the name of one VM instead.",
    )


def _list_blocks(config: Config) -> list[NodeConfig | DroppedNode]:
    blocks: list[NodeConfig | DroppedNode] = [*config.nodes, *config.dropped]
    return sorted(blocks, key=lambda block: block.number)


def needs_vmids(config: Config, by_name: RequestByName) -> bool:
    """Return whether the request names a VMID that can only be resolved by querying Proxmox."""
    number_by_name = node_numbers_by_name(config)
    return any(name.isdigit() and name not in number_by_name for _, name in _names_with_options(by_name))


def list_other_hosts(config: Config, by_name: RequestByName) -> list[str]:
    """Return the names that `.env` lacks, if the request may name a host that only Proxmox knows."""
    known = node_numbers_by_name(config)
    return [name for name in by_name.nodes if by_name.accepts_other_hosts and name.lower() not in known]


def with_request(config: Config, by_name: RequestByName, vmids: Mapping[int, int] = NO_VMIDS) -> Config:
    """Return the config with the command-line request added and its names resolved to node numbers.

    Raises ConfigError with every unknown name.
    """
    numbers_by_name = node_numbers_by_name(config, vmids)
    vm_number_by_name: dict[str, int] = {}
    unresolved = []
    vm_arguments = []
    for option, name in _names_with_options(by_name):
        if option == "--node" and name.lower() in numbers_by_name:  # Only --node may select several VMs.
            continue
        resolved = find_one_vm(config, option, name, vmids)
        if isinstance(resolved, Problem):
            unresolved.append(resolved)
        else:
            vm_number_by_name[name.lower()] = resolved
            vm_arguments.append((option, name))
    if unresolved:
        raise ConfigError(list(dict.fromkeys(unresolved)))

    def numbers(names: Iterable[str]) -> frozenset[int]:
        return frozenset(vm_number_by_name[name.lower()] for name in names)

    selected = frozenset(number for name in by_name.nodes for number in numbers_by_name[name.lower()])
    undone = numbers(by_name.undone)
    moved = numbers(by_name.moved)
    rebuilt = numbers(by_name.rebuilt)
    forced = rebuilt if by_name.forces_rebuild else numbers(by_name.forced)

    # --node limits the run. Without it, `rebuild`, `undo` and `data-disk` limit the run to the VMs that they name.
    only = selected or rebuilt or undone or moved or None
    problems = [
        Problem(
            f"{option} {name} is not among the nodes of this run",
            f"the command is limited to {', '.join(by_name.nodes or by_name.rebuilt)}",
            f"Name that VM too, or remove {option} {name}.",
        )
        for option, name in vm_arguments
        if only is not None and vm_number_by_name[name.lower()] not in only
    ]
    if problems:
        raise ConfigError(problems)

    operations = {
        **dict.fromkeys(numbers((*by_name.replaced, *by_name.renewed)) | rebuilt | forced, Operation.REBUILD),
        **dict.fromkeys(moved, Operation.ADD_DATA_DISK),
        **dict.fromkeys(undone, Operation.UNDO),
    }
    data_loss = numbers(by_name.data_loss) | undone  # after an undo, the volumes stay on the disk that is detached
    vms = {
        number: VmRequest(
            operations.get(number, Operation.RECONCILE),
            force=number in forced,
            allow_data_loss=number in data_loss,
            is_named_to_renew=number in numbers(by_name.renewed),
        )
        for number in {*operations, *data_loss}
    }

    request = Request(
        is_unattended=by_name.is_unattended,
        is_frequent=by_name.is_frequent,
        only_numbers=only,
        vms=vms,
        data_storage=by_name.data_storage,
        skips_setup_script=by_name.skips_setup_script,
    )
    return replace(config, request=request)


def unknown_name_problem(config: Config, name: str, vmids: Mapping[int, int] = NO_VMIDS) -> Problem:
    """Return the problem to report when a name on the command line matches no host or VM."""
    nodes = dict.fromkeys(block.home for block in _list_blocks(config))
    vms = [node.vm_name + (f" ({vmids[node.number]})" if node.number in vmids else "") for node in config.nodes]
    valid_names = ", ".join([*nodes, *vms])
    similar = _find_similar_name(name.lower(), [*nodes, *(node.vm_name for node in config.nodes)])
    cure = f"Did you mean {similar}?" if similar else "Use one of these names."
    return Problem(f"no VM or host is named {name}", f"the valid names are {valid_names}", cure)


def _find_similar_name(name: str, known: Iterable[str]) -> str:
    """Return the name that was probably meant, or "". One with other digits is another machine, not a typing error."""
    digits = re.findall(r"\d", name)
    candidates = [other for other in known if re.findall(r"\d", other) == digits]
    return next(iter(get_close_matches(name, candidates, n=1)), "")


def _names_with_options(by_name: RequestByName) -> list[tuple[str, str]]:
    """Return each name in the request, paired with the option or command that it was passed to."""
    options = {
        "--node": by_name.nodes,
        "rebuild": by_name.rebuilt,
        "--replace": by_name.replaced,
        "--force-replace": by_name.forced,
        "--allow-data-loss": by_name.data_loss,
        "undo": by_name.undone,
        "data-disk": by_name.moved,
        "renew": by_name.renewed,
    }
    return [(option, name) for option, names in options.items() for name in names]
