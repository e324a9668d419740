"""Checks that a node's storages fit the VM's disk, its image and its VMID. Read-only."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from math import ceil

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.image_storage import can_take_files
from homelab.errors import HomelabError, NodeFailed, Problem
from homelab.model import GIB, StorageState, VmFacts
from homelab.model.settings import NodeConfig
from homelab.planning.data_disk import shared, size_of_system
from homelab.runtime.invocation import command

FOLDERS = frozenset({"dir", "nfs", "cifs", "btrfs"})
"""Storages of these kinds can hold a cloud image."""
THIN_KINDS = frozenset({"lvmthin", "zfspool", "dir", "nfs", "cifs", "btrfs", "rbd"})
THIN_POOLS = frozenset({"lvmthin", "zfspool"})
UNSEEN_IMAGE_BYTES = 4 * GIB
"""Assumed while the image's size is unknown; Ubuntu's has 3.5 GiB."""
SPARE = 1.1


WITHOUT_DISKS = frozenset({"cephfs", "pbs"})
"""Kinds of storages that can never hold the disks of VMs."""


def content_commands(
    node_storages: Iterable[StorageState], nodes: Iterable[NodeConfig], version: str = ""
) -> dict[str, str]:
    """For each storage, the command that enables all content types needed there; `version` is that of Proxmox VE.

    `pvesm set` replaces the whole list for all nodes, so the command must not depend on the node.
    """
    disks = {node.disk_storage for node in nodes if node.is_enabled}
    image = "iso" if version.startswith(("8.0", "8.1", "8.2")) else "import"
    commands = {}
    for one in node_storages:
        needed = ({"images"} if one.name in disks else set()) | ({image} if one.kind in FOLDERS else set())
        content = sorted((one.content | needed) - {"none"})
        commands[one.name] = f"on a node: pvesm set {one.name} --content {','.join(content)}"
    return commands


def check_storage(node: NodeConfig, node_storages: Sequence[StorageState], commands: Mapping[str, str]) -> StorageState:
    """The storage for the VM's disk; raises NodeFailed unless it exists, is active and takes disks."""
    usable = ", ".join(sorted(one.name for one in node_storages if takes_disks(one)))
    others = [f"set {node.key('IMG_STORAGE')} (or {node.key('STORAGE')}) to one of: {usable}"] if usable else []
    storage = next((one for one in node_storages if one.name == node.disk_storage), None)
    if storage is None:
        listed = ", ".join(sorted(one.name for one in node_storages)) or "none"
        what = f"storage {node.disk_storage} does not exist"
        why = f"the node has: {listed}"
        cures = others or [f"set {node.key('IMG_STORAGE')} to one that takes disks"]
    elif not storage.is_enabled:
        what = f"storage {storage.name} is disabled"
        why = "in Datacenter > Storage it is off, or limited to other nodes"
        cures = [*others, f"if it is off, on a node: pvesm set {storage.name} --disable 0"]
    elif "images" not in storage.content:
        what = f"storage {storage.name} takes no VM disks"
        why = f"its content is {', '.join(sorted(storage.content))}"
        cures = others if storage.kind in WITHOUT_DISKS and others else [commands[storage.name], *others]
    elif not storage.is_active:
        what = f"storage {storage.name} is not active"
        why = "its disk or its server may be away"
        cures = [f"on {node.name}: pvesm status", *others]
    else:
        return storage
    raise NodeFailed(f"{node.name}: {what}", why, "; or ".join(cures))


def check_image_storage(
    pve: Proxmox, node: NodeConfig, node_storages: Sequence[StorageState], commands: Mapping[str, str]
) -> None:
    """Raise NodeFailed unless a storage takes the image: as `import`, or as `iso` if root can import it over SSH."""
    usable = [one for one in node_storages if can_take_files(one) and node.image_storage in (None, one.name)]
    contents = {content for one in usable for content in one.content}
    if "import" in contents:
        return
    folders = [one.name for one in usable if one.kind in FOLDERS]
    best = min(folders, key=lambda name: (name != node.storage, name != "local", name), default=None)
    if "iso" in contents:
        try:
            pve.root(node.name)
        except HomelabError as error:
            allow_import = commands[best] if best else ""
            other_way = f"or do without SSH: {allow_import}" if "import" in allow_import else ""
            raise NodeFailed(
                f"{node.name}: the image cannot be imported without SSH",
                str(error),
                "; ".join(filter(None, [error.cure, other_way])),
            ) from error
        return
    raise NodeFailed(
        f"{node.name}: no storage takes the image",
        f"{node.key('ISO_STORAGE')}={node.image_storage} does not" if node.image_storage else "none has content import",
        commands[best] if best else f"set {node.key('ISO_STORAGE')} to a storage of type dir, nfs, cifs or btrfs",
    )


MOST_USED = 0.8
"""The share of a thin pool that a rebuild may fill, because a full one stops every VM on it.

It does not apply to thick volumes, whose space is reserved when they are created.
"""


def check_space(
    pve: Proxmox,
    node: NodeConfig,
    storage: StorageState,
    deleted: VmFacts | None = None,
    image_bytes: int = 0,
    *,
    rebuilt: VmFacts | None = None,
    data_bytes: int | None = None,
) -> Problem | None:
    """Raise NodeFailed if the VM's disks have no room; warns if thin-provisioned ones may outgrow the storage.

    The VM `deleted` goes first; one that is `rebuilt` keeps its disks, and gets only another system disk. `image_bytes`
    is the virtual size of the image, 0 if unknown. `data_bytes` is taken by a data disk that it gets before that.
    """
    size_bytes = size_of_system(rebuilt.config, node.disk_bytes) if rebuilt else node.disk_bytes
    size_bytes = size_bytes if data_bytes is None else shared(node.disk_bytes).system_bytes
    grows = is_thin(pve, node.name, storage)
    needed = (int(image_bytes * SPARE) or UNSEEN_IMAGE_BYTES if grows else size_bytes) + (data_bytes or 0)
    free = storage.free_bytes + (_reclaimed_bytes(pve, storage, deleted, is_thin=grows) if deleted else 0)
    if free < needed:
        smaller = "" if grows else f"set {node.key('VM_DISK_SIZE')} to less, "
        raise NodeFailed(
            f"{node.name}: storage {storage.name} has too little space",
            f"{needed / GIB:.1f} GiB are needed, {free / GIB:.1f} GiB are free",
            f"{smaller}free some space on it, or set {node.key('IMG_STORAGE')} (or {node.key('STORAGE')}) to another",
        )
    used = storage.total_bytes - free + needed
    if rebuilt and grows and storage.kind in THIN_POOLS and used > MOST_USED * storage.total_bytes > 0:
        raise _too_full(node, storage, rebuilt, used, is_data_copied=bool(data_bytes))
    if not grows or size_bytes <= free:
        return None
    return Problem(
        f"{node.name}: the VM's disk may grow to {size_bytes / GIB:.0f} GiB, and storage {storage.name} has "
        f"{free / GIB:.1f} GiB free",
        "a VM whose storage is full stops",
        f"set {node.key('VM_DISK_SIZE')} to less, free some space, or set {node.key('IMG_STORAGE')} to another storage",
    )


def _too_full(
    node: NodeConfig, pool: StorageState, vm: VmFacts, used_bytes: int, *, is_data_copied: bool
) -> NodeFailed:
    added = "a copy of the k3s data and a new system disk" if is_data_copied else "a new system disk beside the old one"
    unused = ", ".join(drive.volume for drive in vm.config.unused_drives if drive.volume.startswith(f"{pool.name}:"))
    hint = unused and f" (the VM does not use {unused}; {command('status')} shows how to delete old system disks)"
    return NodeFailed(
        f"{node.name}: storage {pool.name} would be {used_bytes / pool.total_bytes:.0%} full",
        f"{added} may fill a thin pool to {MOST_USED:.0%} at most, since a full one stops every VM on it",
        f"free {ceil((used_bytes - MOST_USED * pool.total_bytes) / GIB)} GiB on it{hint}, "
        f"or set {node.key('IMG_STORAGE')} to another storage",
    )


def is_thin(pve: Proxmox, node: str, storage: StorageState) -> bool:
    """Is it thin-provisioned, so that a disk only takes the space that has been written?

    A ZFS pool is, if its storage is sparse: Proxmox' installer sets it up so, the web interface does not.
    """
    return storage.kind in THIN_KINDS and (storage.kind != "zfspool" or pve.is_sparse(node, storage.name))


def _reclaimed_bytes(pve: Proxmox, storage: StorageState, old: VmFacts, *, is_thin: bool) -> int:
    """The space that deleting the old VM frees on a storage; 0 if Proxmox does not report it."""
    volumes = {drive.volume for drive in old.config.drives}
    rows = pve.disks_of_vm(old.node, storage.name, old.vmid) or ()
    return sum(row.used_bytes if is_thin else row.size_bytes for row in rows if row.volume in volumes)


def check_vmid(pve: Proxmox, node: NodeConfig, vmid: int, storages: tuple[StorageState, ...]) -> Problem | None:
    """Warns of volumes that a deleted VM with the same VMID left behind."""
    names = (one.name for one in storages if takes_disks(one))
    left = [row.volume for name in names for row in pve.disks_of_vm(node.name, name, vmid) or ()]
    if not left:
        return None
    free = "; ".join(f"pvesm free {volume}" for volume in left)
    return Problem(
        f"{node.name}: volumes of a deleted VM have {node.key('VMID')}={vmid}",
        f"{', '.join(left)}; they are kept",
        f"set another {node.key('VMID')}; or, if no other host uses them either, on {node.name}: {free}",
    )


def takes_disks(storage: StorageState) -> bool:
    return "images" in storage.content and storage.is_enabled and storage.is_active
