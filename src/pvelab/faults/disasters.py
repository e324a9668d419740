"""Faults that cannot be cleared: VMs that are destroyed with their disks, and a reinstalled Proxmox."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from pvelab.catalogue import Catalogue, UnknownChoice
from pvelab.proxmox.rules import configs, power, storages, volume_names, volumes
from pvelab.spec import LOCAL, LOCAL_LVM, NodeSpec, NoSuchNode, nodes_called

if TYPE_CHECKING:
    from pvelab.site import Site

FAULTS = Catalogue("fault")


@FAULTS.add("burnt-down")
def burnt_down(site: Site, nodes: str = "") -> None:
    """All VMs and their disks are destroyed, or only those on `nodes` (separated by +). Backups are kept."""
    world = site.world
    names = nodes.split("+") if nodes else list(world.nodes)
    if unknown := [name for name in names if name not in world.nodes]:
        raise UnknownChoice(f"no node {unknown[0]!r}; there are: {', '.join(world.nodes)}")
    for vm in [one for one in world.vms.values() if one.node in names]:
        node = world.nodes[vm.node]
        if vm.is_running:
            power.switch_off(world, vm)
        for listed in volumes.of_vm(world, node, vm.vmid):
            storage, name = volume_names.split(listed.volid)
            volumes.remove(volumes.at(world, node, storage), name, [])
        configs.remove(world, vm)
        world.guests.remove(vm)


@FAULTS.add("reinstalled")
async def reinstalled(site: Site, nodes: str = "", storage: str = "", bridge: str = "") -> None:
    """Everything is destroyed, and Proxmox is reinstalled at the same addresses.

    The hosts have new host keys and certificates, no API token and no images. Shared storages are added again with
    their backups, and the user's SSH key can log in as root.

    nodes: the new node names, separated by +. storage: the new name of the storage for disks. bridge: the only bridge.
    """
    try:
        called = nodes_called(nodes.replace("+", ",")) if nodes else site.spec.nodes
    except NoSuchNode as problem:
        raise UnknownChoice(str(problem)) from None
    await site.clear_faults()
    burnt_down(site)
    old = site.world
    await site.reinstall(replace(site.spec, nodes=tuple(_renamed(node, storage, bridge) for node in called)))
    shared = [replace(one, nodes=frozenset()) for one in storages.all_storages(old).values() if one.is_shared]
    storages.write(site.world, [*storages.all_storages(site.world).values(), *shared])
    site.world.shares = old.shares


def _renamed(node: NodeSpec, storage: str, bridge: str) -> NodeSpec:
    if storage:
        disks = replace(LOCAL_LVM, name=storage)
        node = replace(node, storages=(LOCAL, disks), disk_storage=storage)
    return replace(node, bridges=(bridge,)) if bridge else node
