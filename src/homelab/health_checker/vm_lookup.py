"""Which VM of the Proxmox cluster belongs to which node of `.env`."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import NamedTuple

from homelab.clients.proxmox.queries import GONE
from homelab.errors import NodeFailed, Problem
from homelab.model import MEMBER_TAGS, TAG, TAG_KEEP, K3sFacts, VmConfig, VmFacts, VmRow
from homelab.model.settings import NodeConfig, is_address


class Inventory(NamedTuple):
    """All VMs of the cluster, or the `problem` of listing them.

    `unread` says why some of their names are empty. `pools` are the ids of the visible resource pools.
    """

    rows: tuple[VmRow, ...]
    problem: Problem | None = None
    unread: Problem | None = None
    pools: frozenset[str] = frozenset()

    def named(self, name: str) -> tuple[VmRow, ...]:
        """Ignores case: older VMs may have capitals in their names, Nodes never do."""
        return tuple(row for row in self.rows if row.name.lower() == name and not row.is_container)

    def numbered(self, vmid: int) -> VmRow | None:
        return next((row for row in self.rows if row.vmid == vmid and row.name != GONE), None)


def vm_of_node(node: NodeConfig, inventory: Inventory) -> VmRow | None:
    """The one VM that belongs to this node: by VMID_n (whose name must match), else by name."""
    named = inventory.named(node.vm_name)
    if node.vmid is not None:
        return _vm_by_vmid(node, node.vmid, inventory, named)
    if len(named) > 1:
        raise NodeFailed(
            f"{node.vm_name} is not unique",
            f"VMs with that name are {_places(named)}",
            f"rename the wrong one, or set {node.key('VMID')} to the right one",
        )
    return named[0] if named else None


def _vm_by_vmid(node: NodeConfig, vmid: int, inventory: Inventory, named: tuple[VmRow, ...]) -> VmRow | None:
    row = inventory.numbered(vmid)
    if row and not row.name and inventory.unread:
        raise NodeFailed(inventory.unread.what, inventory.unread.why, inventory.unread.cure)
    if row is None and named:
        raise NodeFailed(
            f"{node.key('VMID')}={vmid} does not exist",
            f"{node.vm_name} is VM {_places(named)}",
            f"set {node.key('VMID')}={named[0].vmid}, or rename that VM",
        )
    if row and (row.is_container or row.name.lower() != node.vm_name):
        adopt = f"; only if homelab may replace that VM when it is down: {node.key('VM_NAME')}={row.name}"
        raise NodeFailed(
            f"{node.key('VMID')}={vmid} is another {'container' if row.is_container else 'VM'}",
            f"it is named {row.name or '(none)'} on {row.node}, not {node.vm_name}",
            f"set {node.key('VMID')} to a free one{'' if row.is_container or not row.name else adopt}",
        )
    return row


def _places(rows: tuple[VmRow, ...]) -> str:
    return ", ".join(f"{row.vmid} on {row.node}" for row in rows)


def unassigned_vms(node: str, nodes: Sequence[NodeConfig], inventory: Inventory) -> tuple[VmRow, ...]:
    """The VMs on a Proxmox node whose name belongs to no node of `.env`."""
    claimed = {other.vm_name for other in nodes}
    rows = (row for row in inventory.rows if row.node == node and not row.is_container)
    return tuple(row for row in rows if row.name.lower() not in claimed)


def is_from_homelab(config: VmConfig) -> bool:
    """Did homelab create it or join it to k3s? The small VM of a start test has neither tag."""
    return bool(config.tags & {TAG, *MEMBER_TAGS}) and not config.is_template


def is_parked(vm: VmFacts) -> bool:
    """Is it off and tagged homelab-keep? Then the node may get another VM. To back it up, Proxmox starts it paused."""
    is_backed_up = (vm.status.qmpstatus, vm.status.lock) == ("prelaunch", "backup")
    return TAG_KEEP in vm.config.tags and (vm.status.status == "stopped" or is_backed_up)


def misspelled_node_problem(node: NodeConfig) -> Problem | None:
    """That a new VM would get the name of a node that is called otherwise. Once that is corrected, it would not fit."""
    if not node.vm_named_after or is_address(node.vm_named_after) or _name_after(node) == node.vm_name:
        return None
    problem = _misnamed_node_problem(node)
    cure = f"{problem.cure}; or, if the VM is to be called {node.vm_name}: {node.key('VM_NAME')}={node.vm_name}"
    return problem._replace(cure=cure)


def wrong_name_problem(node: NodeConfig, vm: VmFacts, k3s: K3sFacts) -> Problem:
    """The node has a VM of homelab under another name than `.env` gives, so no second one is created."""
    member = next((one.name for one in k3s.nodes if one.system_uuid == vm.config.uuid), "")
    name = member or vm.config.name.lower()
    if node.vm_named_after and name == vm.config.name.lower() == _name_after(node):
        return _misnamed_node_problem(node)
    cures = [f"on {node.name}: qm set {vm.vmid} --name {name}"] if name != vm.config.name.lower() else []
    cures += [f"set {node.key('VM_NAME')}={name}"] if name != node.vm_name else []
    return Problem(
        f"{node.name} should have {node.vm_name}, and no second VM is created beside this one",
        "",
        f"{' and '.join(cures)}; or, to get a second VM, set {node.key('VMID')} to a free one",
    )


def _misnamed_node_problem(node: NodeConfig) -> Problem:
    host = "" if node.host else f" and {node.key('NODE_HOST')}={node.vm_named_after}"
    what = f"this node is called {node.name}, not {node.vm_named_after}"
    return Problem(what, "", f"set {node.key('NODE')}={node.name}{host}")


def _name_after(node: NodeConfig) -> str:
    """The VM's name if `.env` had the node's name in Proxmox."""
    written = node.vm_named_after
    label = re.sub("[.:%]", "-", written) if is_address(written) else written.partition(".")[0]
    return node.vm_name.replace(label.lower().replace("_", "-"), node.name.lower())
