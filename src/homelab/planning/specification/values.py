"""Decides which value wins: homelab enforces what `.env` states, and leaves everything else alone. Pure.

The comparison, the rebuild and the restore all work with the block that `choose_values` returns.
"""

from collections.abc import Callable, Container, Mapping

from homelab.errors import Misunderstood
from homelab.model import MIB, Drive, VmConfig, VmSize, parse_property_string
from homelab.model.settings import NodeConfig, Role, StatedValues
from homelab.model.sizes import format_bytes, parse_size
from homelab.planning.specification.data_disk import MAX_OS_DISK_BYTES, find_data_drive

PROXMOX_CPU_TYPE = "kvm64"
"""What a VM runs with if its configuration names no CPU type."""
GATEWAY_OF = {"ip": "gw", "ip6": "gw6"}
BRIDGE_PROPERTIES = ("tag", "trunks", "mtu")
"""The properties of a network card that make sense only on its present bridge."""


def choose_values(
    block: NodeConfig, vm_config: VmConfig, applied: StatedValues | None, is_storage_usable: Callable[[str], bool]
) -> NodeConfig:
    """Return the block with the VM's own values in place of the defaults.

    `applied` is what `.env` stated when it was last applied to the VM, or None if there is no such record.
    """
    block = block._replace(applied=applied)
    storage = get_os_storage(vm_config)
    keeps_storage = storage not in ("", block.disk_storage) and not _is_due(block, "STORAGE")

    return block._replace(
        kept_cores=None if block.cores or _is_due(block, "CPU_RATIO") else vm_config.cores,
        kept_memory_mib=None if block.memory_mib or _is_due(block, "MEMORY_RATIO") else vm_config.memory_bytes // MIB,
        cpu_type=_resolve_cpu(block, vm_config.values.get("cpu") or PROXMOX_CPU_TYPE),
        nameserver=block.nameserver or vm_config.values.get("nameserver"),
        ip_config=_resolve_ip_config(block, vm_config.values.get("ipconfig0", "")),
        bridges=_resolve_bridges(block, vm_config),
        disk_storage=storage if keeps_storage and is_storage_usable(storage) else block.disk_storage,
        disk_bytes=block.disk_bytes if block.states("VM_DISK_SIZE") else _measure_disks(vm_config) or block.disk_bytes,
    )


def keep_own_values(
    wanted: NodeConfig, vm_config: VmConfig, role: Role | None, is_storage_usable: Callable[[str], bool]
) -> NodeConfig:
    """Return a block with which a rebuild changes only the OS, as if `.env` stated nothing about the VM itself.

    `wanted` is the result of `choose_values`, and `role` is None if the VM has not joined k3s.
    """
    wanted = wanted._replace(keeps_values=True)
    unstated = wanted._replace(stated=(), cores=None, memory_mib=None, nameserver=None, options=())
    own = choose_values(unstated, vm_config, wanted.applied, is_storage_usable)
    return own._replace(
        role=wanted.role if role in (None, wanted.role) else Role.AUTO,
        # The measured size is rounded up, which must not enlarge a VM that `.env` has always kept small.
        disk_bytes=own.disk_bytes if wanted.is_edited("VM_DISK_SIZE") else min(own.disk_bytes, wanted.disk_bytes),
        unconfirmed=wanted,
    )


def _is_due(block: NodeConfig, name: str) -> bool:
    """Return True if a value that is applied only once, such as a ratio, is not known to have been applied."""
    return block.is_edited(name) or (block.states(name) and block.applied is None and not block.is_migrated)


def _resolve_bridges(block: NodeConfig, vm_config: VmConfig) -> tuple[str, ...]:
    """Return the networks of the first cards. After a migration, unedited bridges are those of the old host."""
    bridge = parse_property_string(vm_config.values.get("net0", "")).get("bridge")
    is_enforced = block.is_edited("NETWORK_IFACES") if block.is_migrated else block.states("NETWORK_IFACES")
    return (bridge,) if bridge and not is_enforced else block.bridges


def _resolve_cpu(block: NodeConfig, current: str) -> str:
    """Return the `cpu` setting. Its flags stay when the type changes."""
    if not block.states("VM_CPU_TYPE") or get_cpu_type(current) == block.cpu_type:
        return current
    flags = {name: value for name, value in parse_property_string(current).items() if name not in ("", "cputype")}
    return format_properties({"": block.cpu_type, **flags})


def _resolve_ip_config(block: NodeConfig, current: str) -> str:
    """Return the `ipconfig0` setting. IPv4 or IPv6 stays as it is, unless `.env` mentions it or used to."""
    if not block.states("CLOUD_IP_CONFIG"):
        return current or block.ip_config

    wanted = parse_property_string(block.ip_config)
    mentioned = {*wanted, *parse_property_string(block.last_applied("CLOUD_IP_CONFIG"))}
    existing = parse_property_string(current)
    for family, gateway in GATEWAY_OF.items():
        if family not in mentioned:
            wanted |= {name: existing[name] for name in (family, gateway) if name in existing}
    return current if wanted == existing else format_properties(wanted)


def _measure_disks(vm_config: VmConfig) -> int:
    """Return the VM_DISK_SIZE that matches the VM's disks and leaves a new OS enough room, or 0 if it is unknown."""
    data_bytes = get_size_bytes(find_data_drive(vm_config))
    total_bytes = data_bytes + MAX_OS_DISK_BYTES if data_bytes else get_size_bytes(vm_config.system_drive)
    return max(total_bytes, 2 * MAX_OS_DISK_BYTES) if total_bytes else 0


def settle(block: NodeConfig, pending: Container[str]) -> StatedValues:
    """Return the values to record as applied: what `.env` states, but the old value for each key that is `pending`."""
    if block.applied is None:
        return block.stated
    done = [(name, text) for name, text in block.stated if name not in pending]
    return (*done, *((name, text) for name, text in block.applied if name in pending))


# --- the Proxmox settings that differ from a resolved block -----------------------------------------------------------


def find_edits(block: NodeConfig, vm_config: VmConfig, size: VmSize) -> dict[str, str]:
    """Return all settings that differ."""
    size_edits = find_size_edits(block, vm_config, size.cores, size.memory_mib)
    return size_edits | find_cloud_init_edits(block, vm_config) | find_card_edits(block, vm_config)


def find_size_edits(block: NodeConfig, vm_config: VmConfig, cores: int, memory_mib: int) -> dict[str, str]:
    """Return the settings that give the VM these cores and this memory, and the block's CPU type."""
    edits = {}
    if cores != vm_config.cores:
        edits["cores"] = str(cores)
    if memory_mib * MIB != vm_config.memory_bytes:
        edits["memory"] = str(memory_mib)
    if block.states("VM_CPU_TYPE") and get_cpu_type(block.cpu_type) != get_cpu_type(vm_config.values.get("cpu", "")):
        edits["cpu"] = block.cpu_type
    return edits


def find_cloud_init_edits(block: NodeConfig, vm_config: VmConfig) -> dict[str, str]:
    """Return the settings that give the VM the block's addresses, gateways and DNS servers."""
    edits = {}
    if parse_property_string(block.ip_config) != parse_property_string(vm_config.values.get("ipconfig0", "")):
        edits["ipconfig0"] = block.ip_config
    if block.nameserver and split_list(block.nameserver) != split_list(vm_config.values.get("nameserver", "")):
        edits["nameserver"] = block.nameserver
    return edits


def find_card_edits(block: NodeConfig, vm_config: VmConfig) -> dict[str, str]:
    """Return the settings that put the VM's cards on the block's networks. Further cards stay.

    A card keeps its model and MAC address. It also keeps its VLAN on the same bridge, unless `.env` used to state it.
    The values can be written only if the block has been through `resolve_vlans`.
    """
    earlier_networks = dict(
        enumerate(block.last_applied("NETWORK_IFACES").split(",") if block.is_edited("NETWORK_IFACES") else ())
    )

    edits = {}
    for position, network in enumerate(block.bridges):
        text = vm_config.values.get(f"net{position}", "virtio")
        if network == name_network(text):
            continue

        current = parse_property_string(text)
        wanted = parse_property_string(f"bridge={network}")
        card = dict(current)
        if current.get("bridge") != wanted["bridge"]:
            card = {name: value for name, value in current.items() if name not in BRIDGE_PROPERTIES}
        elif earlier_networks.get(position) == name_network(text):  # its VLAN came from `.env`, which has changed
            card.pop("tag", None)
        if card | wanted != current:
            edits[f"net{position}"] = format_properties(card | wanted)
    return edits


# --- reading and writing single values --------------------------------------------------------------------------------


def get_cpu_type(cpu: str) -> str:
    """Return the type in a `cpu` setting such as `host,flags=+aes`."""
    properties = parse_property_string(cpu)
    return properties.get("cputype") or properties.get("", PROXMOX_CPU_TYPE)


def get_os_storage(vm_config: VmConfig) -> str:
    """Return the storage of the OS disk, or an empty string if it is on none."""
    drive = vm_config.system_drive
    storage, is_volume, _ = (drive.volume if drive else "").partition(":")
    return storage if is_volume and not storage.startswith("/") else ""


def get_size_bytes(drive: Drive | None) -> int:
    """Return the size of the disk, or 0 if it is unknown."""
    try:
        return parse_size(drive.options.get("size", "")) if drive else 0
    except Misunderstood:
        return 0


def name_network(card: str) -> str:
    """Return a card's network as NETWORK_IFACES_n names it: vmbr0, or vmbr0.40 for a VLAN."""
    properties = parse_property_string(card)
    return ".".join(properties[name] for name in ("bridge", "tag") if name in properties)


def split_list(text: str) -> list[str]:
    return text.replace(",", " ").replace(";", " ").split()


def format_properties(properties: Mapping[str, str]) -> str:
    """The inverse of `parse_property_string`."""
    return ",".join(f"{name}={value}" if name else value for name, value in properties.items())


def format_memory(size_mib: int) -> str:
    return format_bytes(size_mib * MIB, is_setting=True)
