"""Finds the networks that a node's VM needs, and checks that their bridges exist and are up. Read-only."""

from __future__ import annotations

import re
from collections.abc import Sequence

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import Problem
from homelab.model import BridgeState
from homelab.model.settings import NodeConfig

VLAN = re.compile(r"(.+)\.([1-9]\d{0,3})")
"""vmbr0.40, as Linux names the VLAN 40 on vmbr0."""
LAST_VLAN = 4094


def with_vlans(pve: Proxmox, node: NodeConfig) -> NodeConfig:
    """The node with `vmbr0,tag=40`, as Proxmox writes a VLAN, for `vmbr0.40` in NETWORK_IFACES_n.

    Raises HomelabError if the bridges have to be read, and cannot be.
    """
    if not any(map(VLAN.fullmatch, node.bridges)):
        return node
    there = pve.bridges(node.name)
    return node._replace(bridges=tuple(network(name, there) for name in node.bridges))


def network(name: str, there: Sequence[BridgeState]) -> str:
    """The network that NETWORK_IFACES_n names; a bridge may be called vmbr0.40 too, and then is meant."""
    found = VLAN.fullmatch(name)
    if found is None or int(found[2]) > LAST_VLAN or any(bridge.name == name for bridge in there):
        return name
    has_bridge = any(bridge.name == found[1] and not bridge.is_vnet for bridge in there)
    return f"{found[1]},tag={found[2]}" if has_bridge else name


def as_path(network: str) -> str:
    """As in the paths of permissions: vmbr0/40 for `vmbr0,tag=40`."""
    return network.replace(",tag=", "/")


def check(pve: Proxmox, node: NodeConfig) -> tuple[Problem, ...]:
    """The problems of the bridges in NETWORK_IFACES_n. Raises HomelabError if they cannot be read."""
    return bridge_problems(node, pve.bridges(node.name))


def bridge_problems(node: NodeConfig, bridges: Sequence[BridgeState]) -> tuple[Problem, ...]:
    by_name = {bridge.name: bridge for bridge in bridges}
    wanted = list(dict.fromkeys(network.partition(",")[0] for network in node.bridges))
    problems: list[Problem] = []
    if missing := [name for name in wanted if name not in by_name]:
        problems.append(_missing(node, missing, sorted(by_name)))
    if down := [name for name in wanted if name in by_name and not by_name[name].is_active]:
        what = f"{node.name}: bridge {', '.join(down)} is down"
        ups = "; ".join(f"ifup {name}" for name in down)
        cure = f"on {node.name}: {ups}; if it is new: pvesh set /nodes/{node.name}/network"
        problems.append(Problem(what, "a VM on it would have no network", cure))
    return tuple(problems)


def _missing(node: NodeConfig, missing: Sequence[str], there: Sequence[str]) -> Problem:
    return Problem(
        f"{node.name}: bridge {', '.join(missing)} is missing",
        f"the node has: {', '.join(there) or 'none'}",
        f"create it on {node.name} (System > Network, then Apply Configuration), "
        f"or correct {node.key('NETWORK_IFACES')}",
    )
