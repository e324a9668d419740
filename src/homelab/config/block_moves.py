"""Finds the edits of `.env` that move blocks to another Proxmox host and leave all other VMs as they are. Pure."""

from collections.abc import Mapping, Sequence
from itertools import zip_longest
from typing import NamedTuple

from homelab.config.build import INHERITED_KEYS
from homelab.model import EMPTY_MAPPING, ProxmoxHost
from homelab.model.settings import Config, NodeConfig

NONE = "none"
HOST_KEYS = tuple(key.removesuffix("_n") for key in INHERITED_KEYS)
HostValues = dict[str, str]
"""The values of HOST_KEYS that apply to a block, whether it states or inherits them."""


class Destination(NamedTuple):
    host: ProxmoxHost
    replacements: Mapping[str, str] = EMPTY_MAPPING
    """New names for the block's storage and bridges. Otherwise it gets those of the host's own block, if it has one."""


def plan_move(config: Config, destinations: Mapping[int, Destination]) -> dict[str, str]:
    """Return the keys to set, so that the VMs of these blocks are created at their destinations with the same names.

    An empty value unsets a key.

    A block inherits HOST_KEYS from the first block of its host, and a move can change which block that is. Blocks that
    stay may therefore get edits too, which preserve their values. For the same reason, all moves need one plan.
    """
    inherited_by_host: dict[str, HostValues] = {}
    edits = {}
    for block in config.nodes:
        destination = destinations.get(block.number)
        host = destination.host.name if destination else block.home
        if destination:
            edits[block.key("VMID")] = ""  # the lost VM may still have it

        changes_host = host != block.home
        if destination and changes_host:
            target_block = next((other for other in config.nodes if other.home == host), None)
            edits[block.key("NODE")] = config.texts[target_block.key("NODE")] if target_block else host
            wanted = _choose_host_values(config, block, target_block, destination)
        else:
            wanted = _read_host_values(config, block)

        # The default name is derived from the host, and only a host's first block may use it.
        is_first_on_host = host not in inherited_by_host
        if changes_host or not is_first_on_host:
            edits[block.key("VM_NAME")] = block.vm_name

        edits |= _find_host_edits(config, block, wanted, inherited_by_host.get(host, {}))
        if is_first_on_host:
            inherited_by_host[host] = wanted
    return {key: text for key, text in edits.items() if text != config.texts.get(key, "")}


def list_replaceable(block: NodeConfig) -> set[str]:
    """Return the names of the block's storage and bridges."""
    return {block.disk_storage, *(network.partition(".")[0] for network in block.bridges)}


def _read_host_values(config: Config, block: NodeConfig) -> HostValues:
    first = next(other for other in config.nodes if other.home == block.home)
    texts = config.texts
    values = {name: texts.get(block.key(name)) or texts.get(first.key(name), "") for name in HOST_KEYS}
    if texts.get(block.key("STORAGE")):  # such a block does not inherit IMG_STORAGE_n
        values["IMG_STORAGE"] = texts.get(block.key("IMG_STORAGE"), "")
    return values


def _choose_host_values(
    config: Config, block: NodeConfig, target_block: NodeConfig | None, destination: Destination
) -> HostValues:
    """Return the values of a moved block. They are based on `target_block`, the first block of its new host, if any."""
    target, replacements = destination
    template = target_block or block
    values = _read_host_values(config, template)
    if target_block is None:  # these still describe the old host
        values |= {"NODE_HOST": target.address, "PROXMOX_FINGERPRINT": "", "NODE_OFTEN_OFF": ""}

    if storage := replacements.get(block.disk_storage):
        storage_key = "IMG_STORAGE" if values["IMG_STORAGE"] else "STORAGE"  # IMG_STORAGE_n overrides STORAGE_n
        values[storage_key] = storage

    networks = _choose_networks(block.bridges, template.bridges, replacements)
    is_same_everywhere = networks == block.bridges == template.bridges
    if not is_same_everywhere:
        values["NETWORK_IFACES"] = ",".join(networks)
    return values


def _choose_networks(old: Sequence[str], on_target: Sequence[str], replacements: Mapping[str, str]) -> tuple[str, ...]:
    """Return the network of each card of a moved VM, as BRIDGE or BRIDGE.VLAN. A card keeps its own VLAN.

    A card gets the replacement for its bridge, or else the network at the same position in `on_target`, or else its
    old one. The replacement NONE removes the card.
    """
    networks: list[str] = []
    for old_network, target_network in zip_longest(old, on_target[: len(old)], fillvalue=""):
        bridge, _, vlan = old_network.partition(".")
        chosen = replacements.get(bridge) or target_network or old_network
        if chosen == NONE and not networks:  # the first card cannot be removed, because it has the VM's address
            chosen = target_network
        if chosen != NONE:
            networks.append(f"{chosen.partition('.')[0]}.{vlan}" if vlan else chosen)
    return tuple(networks)


def _find_host_edits(config: Config, block: NodeConfig, wanted: HostValues, inherited: HostValues) -> dict[str, str]:
    """Return the keys to set, so that the block has the `wanted` values, given those that it would inherit."""
    defaults = {"NETWORK_IFACES": ",".join(block.bridges), "IMG_STORAGE": wanted["STORAGE"]}
    storage_key = block.key("STORAGE")
    edits: dict[str, str] = {}
    for name, wanted_text in wanted.items():
        inherited_text = inherited.get(name, "")
        # A block that sets STORAGE_n does not inherit IMG_STORAGE_n. STORAGE comes earlier, so its edit is known.
        if name == "IMG_STORAGE" and edits.get(storage_key, config.texts.get(storage_key)):
            inherited_text = ""

        key = block.key(name)
        text_without_edit = config.texts.get(key) or inherited_text
        if wanted_text == text_without_edit:
            continue
        if inherited_text and not wanted_text:  # an unset key would inherit, so the default has to be written out
            edits[key] = defaults.get(name, "")
        else:
            edits[key] = wanted_text
    return edits
