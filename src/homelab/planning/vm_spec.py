"""The VM to be created on a node: its size, its Proxmox parameters, and what it takes over from an old VM."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import ceil
from urllib.parse import quote, unquote

from homelab.errors import Misunderstood, NodeFailed
from homelab.model import (
    GIB,
    MEMBER_TAGS,
    MIB,
    NET_KEY,
    TAG,
    TAG_UNFINISHED,
    CarriedOver,
    HostStatus,
    ImageOnNode,
    NodePlan,
    Verdict,
    VmConfig,
    VmRow,
    VmSpec,
    property_string,
)
from homelab.model.proxmox import has_setting
from homelab.model.settings import GuestConfig, NodeConfig
from homelab.model.sizes import parse_size
from homelab.planning import data_disk
from homelab.state import vm_notes

MIN_MEMORY_MIB = 2048


def cores(node: NodeConfig, host: HostStatus) -> int:
    """CPU_RATIO_n of the host's threads, rounded down, at least 1; VM_CORES_n wins.

    Raises NodeFailed when VM_CORES_n is more than the host has (Proxmox would refuse to start the VM).
    """
    wanted = node.cores or max(1, int(round(host.threads * node.cpu_ratio, 6)))
    if wanted > host.threads:
        raise NodeFailed(
            f"{node.name}: {wanted} cores are too many",
            f"the host has {host.threads} threads",
            f"set {node.key('VM_CORES')} to {host.threads} or less",
        )
    return wanted


def memory_mib(
    node: NodeConfig, host: HostStatus, *, reserve_mib: int, reclaimed_bytes: int = 0, promised_bytes: int = 0
) -> int:
    """MEMORY_RATIO_n of the host's total memory in MiB, but never more than is free less the reserve.

    `reclaimed_bytes` is what the VM to be replaced uses now; `promised_bytes` is the maximum memory of the other guests
    that run or start with the host, which VM_MEMORY_n may count on. That is never reduced. Raises NodeFailed if the
    memory does not suffice.
    """
    total_mib = host.memory_total_bytes // MIB
    free_mib = (host.memory_free_bytes + reclaimed_bytes) // MIB
    unpromised_mib = free_mib if node.memory_mib else (host.memory_total_bytes - promised_bytes) // MIB
    spare_mib = min(free_mib, unpromised_mib) - reserve_mib
    wanted_mib = node.memory_mib or int(host.memory_total_bytes / MIB * node.memory_ratio)
    least_mib = node.memory_mib or MIN_MEMORY_MIB
    if spare_mib < least_mib:
        asked = (
            f"{node.key('VM_MEMORY')} asks for {least_mib} MiB"
            if node.memory_mib
            else f"{_share(node, total_mib)} is {wanted_mib} MiB, and a VM needs {least_mib} MiB"
        )
        raise NodeFailed(
            f"{node.name}: not enough memory for the VM",
            f"{asked}; {max(spare_mib, 0)} MiB are available: "
            f"{_limit(free_mib, unpromised_mib)} less {reserve_mib} MiB for the host",
            f"set {node.key('VM_MEMORY')} (MiB), which may count on memory that other guests do not use; stop or "
            f"shrink guests on {node.name} (or ZFS' cache, which counts as used: zfs_arc_max); lower HOST_RESERVE_MIB; "
            f"or set {node.key('NODE_ENABLED')}=0",
        )
    if wanted_mib < least_mib:
        raise NodeFailed(
            f"{node.name}: {node.key('MEMORY_RATIO')} is too small",
            f"{_share(node, total_mib)} is {wanted_mib} MiB, less than the {least_mib} MiB that a VM needs",
            f"set {node.key('MEMORY_RATIO')} to {ceil(100 * least_mib / total_mib) / 100:g} or more, "
            f"or {node.key('VM_MEMORY')} to an amount in MiB",
        )
    return min(wanted_mib, spare_mib)


def _share(node: NodeConfig, total_mib: int) -> str:
    return f"{node.key('MEMORY_RATIO')}={node.memory_ratio:g} of {total_mib} MiB"


def _limit(free_mib: int, unpromised_mib: int) -> str:
    if free_mib <= unpromised_mib:
        return f"{free_mib} MiB free"
    return f"{unpromised_mib} MiB not assigned to guests that run or start with the host,"


DESCRIPTION = "Made by homelab. Its settings come from .env; changes by hand are kept until the VM is replaced."


def vm_parameters(spec: VmSpec, guest: GuestConfig, image: ImageOnNode) -> dict[str, str]:
    """Parameters of POST /nodes/{node}/qemu for a VM that boots the cloud image.

    An image at a path, which only root may import, is added by the client.
    """
    carried = spec.carried or CarriedOver(spec.vmid)
    imported = "" if image.needs_root else f",import-from={image.source}"
    parameters = {
        "vmid": str(spec.vmid),
        "name": spec.name,
        "cores": str(spec.cores),
        "memory": str(spec.memory_mib),
        "cpu": spec.cpu_type,
        "ostype": "l26",
        "scsihw": "virtio-scsi-single",
        "scsi0": f"{spec.disk_storage}:0{imported},discard=on,iothread=1",
        "ide2": f"{spec.disk_storage}:cloudinit",
        "boot": "order=scsi0",
        "serial0": "socket",
        "agent": "1",
        "onboot": "1",
        "tags": ";".join(sorted({TAG, TAG_UNFINISHED, *carried.tags})),
        "description": DESCRIPTION,
        "ciuser": guest.user,
        "sshkeys": quote(guest.public_keys.strip() + "\n", safe=""),
        "ipconfig0": spec.ip_config,
        "ciupgrade": "1" if guest.upgrades_packages else "0",
    }
    if spec.data_gib:
        parameters[data_disk.SLOTS[0]] = f"{spec.disk_storage}:{spec.data_gib},{data_disk.OPTIONS}"
    if guest.nameserver:
        parameters["nameserver"] = guest.nameserver
    if carried.pool:
        parameters["pool"] = carried.pool
    parameters |= {key: text for key, text in carried.kept.items() if _still_fits(key, spec.bridges, carried)}
    return parameters | networks(spec.bridges, carried)


def with_keys_of(guest: GuestConfig, config: VmConfig) -> str:
    """The `sshkeys` that let this machine in from the VM's next boot on; empty if it has one of its keys already."""
    there = unquote(config.values.get("sshkeys", ""))
    if any(word in there.split() for word in guest.public_keys.split() if word.startswith("AAAA")):
        return ""
    return quote(f"{there.strip()}\n{guest.public_keys.strip()}\n".lstrip(), safe="")


def settings_of_new_system(spec: VmSpec, guest: GuestConfig, config: VmConfig) -> dict[str, str]:
    """What has to change in a VM for its new system: size, network and login as `.env` has them.

    All else stays as it is, such as hardware and further network cards that a person has added.
    """
    wanted = vm_parameters(spec, guest, ImageOnNode("", needs_root=True))
    settings = {
        key: text for key, text in wanted.items() if key in FOR_NEW_SYSTEM and not has_setting(config, key, text)
    }
    cards = {key: text for key, text in wanted.items() if NET_KEY.fullmatch(key) and not _is_on(config, key, text)}
    if not any("cloudinit" in drive.volume for drive in config.drives):
        free = next(key for key in ("ide2", "ide0", "ide1", "ide3") if key not in config.values)
        cards[free] = f"{spec.disk_storage}:cloudinit"
    for needed in ("agent", "serial0"):
        if needed not in config.values:
            cards[needed] = wanted[needed]
    return settings | cards


FOR_NEW_SYSTEM = frozenset({"cores", "memory", "cpu", "ciuser", "sshkeys", "ciupgrade", "nameserver", "ipconfig0"})


def _is_on(config: VmConfig, card: str, wanted: str) -> bool:
    """Is the network card on the bridge, and in the VLAN, that it is to be in?"""
    return _is_in(property_string(config.values.get(card, "")), property_string(wanted))


def _is_in(card: Mapping[str, str], wanted: Mapping[str, str]) -> bool:
    """Any VLAN is right if none is wanted."""
    return card.get("bridge") == wanted.get("bridge") and wanted.get("tag") in (None, card.get("tag"))


def _still_fits(key: str, bridges: Sequence[str], carried: CarriedOver) -> bool:
    """Network cards are made anew, and an address is only kept for one that keeps its network."""
    _, is_address, number = key.partition("ipconfig")
    if not is_address:
        return not NET_KEY.fullmatch(key)
    old = property_string(carried.kept.get(f"net{number}", ""))
    return any(_is_in(old, property_string(f"bridge={bridge}")) for bridge in bridges[int(number) :][:1])


def networks(bridges: Sequence[str], carried: CarriedOver) -> dict[str, str]:
    """A network card for each of `bridges`, such as `vmbr0` or `vmbr0,tag=40`.

    With the old VM's MAC addresses, and its VLAN and other options of a network card that keeps its bridge.
    """
    cards = {}
    for position, bridge in enumerate(bridges):
        key = f"net{position}"
        wanted = property_string(f"bridge={bridge}")
        mac = carried.macs.get(key)
        old = property_string(carried.kept.get(key, ""))
        is_kept = old.get("bridge") == wanted["bridge"]
        kept = {name: old[name] for name in KEPT_NET_OPTIONS if name in old and is_kept}
        options = ",".join(f"{name}={text}" for name, text in {"bridge": "", **kept, **wanted}.items())
        cards[key] = f"virtio{f'={mac}' if mac else ''},{options}"
    return cards


def vlan(node: NodePlan) -> str:
    """The VLAN tag of a new VM's first network card, by `.env` or taken over; empty if there is none."""
    return property_string(networks(node.config.bridges, carried_over(node) or CarriedOver(0))["net0"]).get("tag", "")


def fixed_addresses(settings: str) -> tuple[str, ...]:
    """The static ones of a VM's ipconfig0 or a container's net0: `ip=192.0.2.5/24,gw=192.0.2.1,ip6=auto`."""
    options = property_string(settings)
    found = []
    for family in ("ip", "ip6"):
        try:
            found.append(str(ipaddress.ip_interface(options.get(family, "")).ip))
        except ValueError:
            continue
    return tuple(found)


def static_address(ip_config: str) -> str | None:
    """The IPv4 address in `ip=192.0.2.5/24,gw=...`; None with DHCP."""
    return next((address for address in fixed_addresses(ip_config) if ":" not in address), None)


def own_address(node: NodeConfig, config: VmConfig) -> str | None:
    """The static address that the VM was made with, whatever `.env` says by now; None with DHCP."""
    return static_address(config.values.get("ipconfig0", node.ip_config))


def changed_settings(node: NodeConfig, config: VmConfig) -> tuple[str, ...]:
    """The keys of `.env` that say something else than the VM has: they count when a VM is made."""
    cards = [property_string(config.values[key]) for key in sorted(config.values) if NET_KEY.fullmatch(key)]
    has_other = {
        "VM_CORES": node.cores is not None and config.values.get("cores", "1") != str(node.cores),
        "VM_MEMORY": node.memory_mib is not None and config.memory_bytes != node.memory_mib * MIB,
        "VM_DISK_SIZE": _is_disk_smaller(config, node.disk_bytes),
        "NETWORK_IFACES": len(cards) != len(node.bridges) or not all(map(_is_called, cards, node.bridges)),
        "CLOUD_IP_CONFIG": own_address(node, config) != static_address(node.ip_config),
    }
    return tuple(node.key(name) for name, is_other in has_other.items() if is_other)


def _is_called(card: Mapping[str, str], name: str) -> bool:
    """Is the card in the network that NETWORK_IFACES_n calls vmbr0, or vmbr0.40 for a VLAN?"""
    return name in (card.get("bridge"), f"{card.get('bridge')}.{card.get('tag')}")


def _is_disk_smaller(config: VmConfig, size_bytes: int) -> bool:
    """Are the disks smaller than this together, and is the data disk, which is the one to grow, below its share?

    False if a size is missing or cannot be read: a note is not worth stopping the run.
    """
    data = data_disk.drive_of(config)
    try:
        sizes = [parse_size(drive.options.get("size", "")) for drive in (config.system_drive, data) if drive]
    except Misunderstood:
        return False
    return 0 < sum(sizes) < size_bytes and (data is None or sizes[-1] < data_disk.shared(size_bytes).data_gib * GIB)


KEPT_KEYS = re.compile(r"description|startup|ipconfig[1-9]\d*")
KEPT_NET_OPTIONS = ("tag", "trunks", "rate", "queues", "firewall", "mtu")
"""What a network card can have that `.env` does not say, such as its VLAN."""


def carried_over(node: NodePlan) -> CarriedOver | None:
    """What the new VM takes over: as recorded by the run that began the replacement, else from the old VM."""
    begun = node.facts.past.replacing
    old = node.facts.vm
    if begun and (old is None or node.facts.verdict is Verdict.UNFINISHED):
        return begun
    return taken_over(old.config, old.vmid, old.pool) if old else None


def taken_over(config: VmConfig, vmid: int, pool: str) -> CarriedOver:
    """What a new VM gets of an old one."""
    values = {**config.values, **vm_notes.changes(vm_notes.read(config).for_next_vm())}
    return CarriedOver(
        vmid=vmid,
        uuid=config.uuid,
        macs=config.macs,
        kept={key: text.strip() for key, text in values.items() if KEPT_KEYS.fullmatch(key) or NET_KEY.fullmatch(key)},
        tags=config.tags - {TAG, TAG_UNFINISHED} - MEMBER_TAGS,
        pool=pool,
        volumes=tuple(drive.volume for drive in config.drives if f"vm-{vmid}-" in drive.volume),
        is_unfinished=TAG_UNFINISHED in config.tags,
    )


def vmid_for(list_vms: Callable[[], Iterable[VmRow]], node: NodePlan) -> int:
    """The VMID of the old VM, else VMID_n, else that of a VM that an earlier run deleted; 0 if any free one will do."""
    if node.facts.vm:
        return node.facts.vm.vmid
    if node.config.vmid:
        return node.config.vmid
    deleted = carried_over(node)
    if deleted is None or any(row.vmid == deleted.vmid for row in list_vms()):
        return 0
    return deleted.vmid
