"""Emulator setups that differ from the default one."""

from dataclasses import replace

from pvelab.lab import Lab
from pvelab.proxmox.state import Interface, World
from pvelab.spec import LabSpec


def with_imports(spec: LabSpec) -> LabSpec:
    """Allow import content on the `local` storage, so that a VM can be created through the API alone.

    Over SSH, and in the emulator's default setup, root imports the image from the ISO directory.
    """
    nodes = tuple(
        replace(
            node,
            storages=tuple(
                replace(one, content=(*one.content, "import")) if one.name == "local" else one for one in node.storages
            ),
        )
        for node in spec.nodes
    )
    return replace(spec, nodes=nodes)


def move_hosts_to_vlan(lab: Lab, tag: int) -> None:
    """Move the address and the gateway of each host from vmbr0 to a VLAN interface on it."""

    def move(world: World) -> None:
        for node in world.nodes.values():
            bridge = node.interfaces["vmbr0"]
            node.interfaces[f"vmbr0.{tag}"] = Interface(f"vmbr0.{tag}", "vlan", bridge.cidr, bridge.gateway)
            bridge.cidr = bridge.gateway = ""

    lab.look(move)
