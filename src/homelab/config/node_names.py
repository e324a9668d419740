"""Which node a name on the command line means: the node's own, its VM's, or its VM's VMID."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace
from types import MappingProxyType

from homelab.errors import ConfigError, Problem
from homelab.model.settings import Config, Request, RequestByName

NO_VMIDS: Mapping[int, int] = MappingProxyType({})


def node_numbers(config: Config, vmids: Mapping[int, int] = NO_VMIDS) -> dict[str, int]:
    """The n of NODE_n, by every name that means this node or its VM, in lower case.

    `vmids` has the VMID of each node's VM by the node's number, as Proxmox knows it; VMID_n counts without that. If a
    name is that of one node and of another one's VM, it means the node.
    """
    known = {node.number: node.vmid for node in config.nodes if node.vmid} | dict(vmids)
    return (
        {str(vmid): number for number, vmid in known.items()}
        | {node.vm_name.lower(): node.number for node in config.nodes}
        | {node.vm_named_after.lower(): node.number for node in config.nodes if node.vm_named_after}
        | {node.host.lower(): node.number for node in config.nodes if node.host}
        | {node.name.lower(): node.number for node in config.nodes}
        | {node.name.lower(): node.number for node in config.dropped}
    )


def needs_vmids(config: Config, by_name: RequestByName) -> bool:
    """Is a VM named by a number that only Proxmox can explain?"""
    known = node_numbers(config)
    return any(name.isdigit() and name not in known for _, name in _named(by_name))


def with_request(config: Config, by_name: RequestByName, vmids: Mapping[int, int] = NO_VMIDS) -> Config:
    """Add the options of the command line, with names resolved as by node_numbers.

    Raises ConfigError with every unknown name.
    """
    known = node_numbers(config, vmids)
    named = _named(by_name)

    def numbers(names: Iterable[str]) -> frozenset[int]:
        return frozenset(known[name.lower()] for name in names)

    if unknown := [unknown_name(config, option, name, vmids) for option, name in named if name.lower() not in known]:
        raise ConfigError(unknown)
    undone = numbers(by_name.undone)
    moved = numbers(by_name.moved)
    forced = numbers(by_name.forced)
    only = numbers(by_name.nodes) or undone or moved or None
    problems = [
        Problem(
            f"{option} {name} is not among the nodes of this run",
            f"--node names {', '.join(by_name.nodes)}",
            "add its node with --node, or leave --node out",
        )
        for option, name in named
        if only is not None and known[name.lower()] not in only
    ]
    if problems:
        raise ConfigError(problems)
    request = Request(
        is_unattended=by_name.is_unattended,
        only=only,
        replaced=numbers((*by_name.replaced, *by_name.renewed)) | forced | undone | moved,
        forced=forced,
        data_loss=numbers(by_name.data_loss) | undone,  # its volumes stay on the disk that is taken out
        undone=undone,
        moved=moved,
        data_storage=by_name.data_storage,
        skips_setup_script=by_name.skips_setup_script,
    )
    return replace(config, request=request)


def unknown_name(config: Config, option: str, name: str, vmids: Mapping[int, int] = NO_VMIDS) -> Problem:
    """The problem that the name after this option or command is none of node_numbers."""
    nodes = {node.number: node.name for node in config.nodes} | {node.number: node.name for node in config.dropped}
    vms = [node.vm_name + (f" ({vmids[node.number]})" if node.number in vmids else "") for node in config.nodes]
    known = ", ".join([*(nodes[number] for number in sorted(nodes)), *vms])
    nothing = "no configured node" if option == "--node" else "no configured node and no VM of one"
    return Problem(f"{option} {name} names {nothing}", f"there are {known}", "use one of these names")


def _named(by_name: RequestByName) -> list[tuple[str, str]]:
    """Each name, after the option or command that it belongs to."""
    options = {
        "--node": by_name.nodes,
        "--replace": by_name.replaced,
        "--force-replace": by_name.forced,
        "--allow-data-loss": by_name.data_loss,
        "undo": by_name.undone,
        "data-disk": by_name.moved,
        "renew": by_name.renewed,
    }
    return [(option, name) for option, names in options.items() for name in names]
