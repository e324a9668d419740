"""Finds the edits of `.env` that move blocks to another Proxmox host and leave all other VMs as they are. Pure."""

from collections.abc import Collection, Mapping, Sequence
from itertools import zip_longest

from homelab.config.build import INHERITED_KEYS
from homelab.model import EMPTY_MAPPING, ProxmoxHost
from homelab.model.settings import Config, NodeConfig

NONE = "none"
HOST_KEYS = tuple(key.removesuffix("_n") for key in INHERITED_KEYS)
HostValues = dict[str, str]
"""The values of HOST_KEYS that apply to a block, whether it states or inherits them."""


def plan_move(
    config: Config, numbers: Collection[int], target: ProxmoxHost, replacements: Mapping[str, str] = EMPTY_MAPPING
) -> dict[str, str]:
    """Return the keys to set, so that the VMs of these blocks are created on `target` with their present names.

    They use the storage and bridges of the target's own block if it has one, unless `replacements` has a new name for
    theirs. An empty value unsets a key.
    """
    model = next((block for block in config.nodes if block.home == target.name), None)
    first_values: dict[str, HostValues] = {}
    edits = {}
    for block in config.nodes:
        is_moved = block.number in numbers
        node = target.name if is_moved else block.home
        wanted = _read_host_values(config, block)
        if is_moved:
            edits[block.key("VMID")] = ""  # the lost VM may still have it
        if node != block.home:
            edits[block.key("NODE")] = config.texts[model.key("NODE")] if model else target.name
            wanted = _choose_host_values(config, block, model, target, replacements)
        if node != block.home or node in first_values:
            edits[block.key("VM_NAME")] = block.vm_name
        edits |= _state_values(config, block, wanted, first_values.get(node, {}))
        first_values.setdefault(node, wanted)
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
    config: Config, block: NodeConfig, model: NodeConfig | None, target: ProxmoxHost, replacements: Mapping[str, str]
) -> HostValues:
    """Return the values of a moved block. `model` is the first block of its new node."""
    values = _read_host_values(config, model or block)
    if model is None:
        values |= {"NODE_HOST": target.address, "PROXMOX_FINGERPRINT": "", "NODE_OFTEN_OFF": ""}
    if storage := replacements.get(block.disk_storage):
        values["IMG_STORAGE" if values["IMG_STORAGE"] else "STORAGE"] = storage
    local_networks = (model or block).bridges
    networks = _choose_networks(block.bridges, local_networks, replacements)
    if networks != block.bridges or networks != local_networks:
        values["NETWORK_IFACES"] = ",".join(networks)
    return values


def _choose_networks(old: Sequence[str], local: Sequence[str], replacements: Mapping[str, str]) -> tuple[str, ...]:
    """Return the network of each card: the one that the new node's VM uses at that position, in the card's own VLAN."""
    networks: list[str] = []
    for network, local_network in zip_longest(old, local[: len(old)], fillvalue=""):
        bridge, _, vlan = network.partition(".")
        chosen = replacements.get(bridge) or local_network or network
        if chosen == NONE and not networks:  # the first card has the VM's address
            chosen = local_network
        if chosen != NONE:
            networks.append(f"{chosen.partition('.')[0]}.{vlan}" if vlan else chosen)
    return tuple(networks)


def _state_values(config: Config, block: NodeConfig, wanted: HostValues, inherited: HostValues) -> dict[str, str]:
    """Return the keys that the block must state to have the `wanted` values, given those that it would inherit."""
    defaults = {"NETWORK_IFACES": ",".join(block.bridges), "IMG_STORAGE": wanted["STORAGE"]}
    edits: dict[str, str] = {}
    for name, text in wanted.items():
        if name == "IMG_STORAGE" and edits.get(block.key("STORAGE"), config.texts.get(block.key("STORAGE"))):
            inherited = {**inherited, name: ""}  # a block that states STORAGE_n does not inherit IMG_STORAGE_n
        if text != (config.texts.get(block.key(name)) or inherited.get(name, "")):
            edits[block.key(name)] = defaults.get(name, "") if inherited.get(name) and not text else text
    return edits
