"""Volumes of a storage on a node: their files, sizes, allocation and removal."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from dataclasses import dataclass, replace

from pvelab.proxmox.responses import WarningLine, refused
from pvelab.proxmox.rules import lvm, storages, volume_names
from pvelab.proxmox.rules.images import DiskImage, inspect
from pvelab.proxmox.state import Node, Storage, Volume, World
from pvelab.shell.contents import Content

LISTED_WITHOUT_OWNER = ("import", "snippets")
PROTECTION_MARK = ".protected"
METADATA_BYTES = 65_536
EXTENT_BYTES = {"lvmthin": lvm.EXTENT_BYTES, "zfspool": 1 << 20}
"""Block storages give out whole extents."""
REFUSED_AT = {
    "lvmthin": ("LvmThinPlugin", {"9.3": 116, "9.2": 102, "8.4": 89, "8.2": 87}),
    "zfspool": ("ZFSPoolPlugin", {"9.3": 337, "9.2": 292, "8.4": 240, "8.2": 238}),
}
"""The line of Proxmox's source that refuses a format, by release."""
FORMATS = dict.fromkeys(("dir", "nfs"), ("raw", "qcow2", "vmdk"))

Log = list[str]


@dataclass(frozen=True, slots=True)
class Place:
    """A storage as one node sees it."""

    world: World
    node: Node
    storage: Storage

    @property
    def volumes(self) -> dict[str, Volume]:
        """The disk images it holds, by name."""
        return self.world.volumes.setdefault(storages.key(self.storage, self.node), {})


@dataclass(frozen=True, slots=True)
class Listed:
    """One volume of a listing."""

    volid: str
    content: str
    format: str
    size_bytes: int
    created_at: float
    vmid: int = 0
    used_bytes: int = 0
    is_protected: bool = False


def at(world: World, node: Node, name: str) -> Place:
    """A storage that is enabled and on the node. Raises ApiError."""
    return Place(world, node, storages.usable(world, name, node))


def find(place: Place, name: str) -> Volume | None:
    """Return the disk image with this name, if it exists."""
    _notice_files(place)
    return place.volumes.get(name)


def exists(place: Place, name: str) -> bool:
    """Is there a volume of that name?"""
    if volume_names.parse(place.storage, name).content == "images":
        return find(place, name) is not None
    return place.node.files.is_file(volume_names.path(place.storage, name))


def require(world: World, node: Node, volid: str) -> None:
    """Reject a volume that does not exist."""
    storage, name = volume_names.split(volid)
    if not exists(at(world, node, storage), name):
        raise refused(f"volume '{volid}' does not exist")


def located(world: World, node: Node, volid: str) -> tuple[Place, Volume]:
    """A disk image, and where it is. Raises ApiError."""
    storage, name = volume_names.split(volid)
    place = at(world, node, storage)
    volume = find(place, name)
    if volume is None:
        raise refused(f"volume '{volid}' does not exist")
    return place, volume


def owner(world: World, volid: str) -> int:
    """The VMID that the volume's name says it belongs to; 0 if the storage is not configured."""
    storage, name = volume_names.split(volid)
    known = storages.all_storages(world).get(storage)
    return volume_names.parse(known, name).vmid if known else 0


def note_written(world: World, node: Node, volid: str) -> None:
    """Update a volume's time after a guest wrote to it. For files, listings show the time of the last change."""
    storage, name = volume_names.split(volid)
    place = Place(world, node, storages.all_storages(world)[storage])
    if storages.in_folder(place.storage) and (found := find(place, name)):
        found.created_at = world.clock.now()


def listing(place: Place, vmid: int = 0) -> Iterator[Listed]:
    """All volumes of the content types that the storage is for; with vmid, what that VM may use."""
    _notice_files(place)
    prefix = f"{place.storage.name}:"
    for name, volume in sorted(place.volumes.items()):
        if not vmid or volume.vmid == vmid:
            yield Listed(
                prefix + name, "images", volume.format, volume.size_bytes, volume.created_at,
                volume.vmid, volume.used_bytes,
            )  # fmt: skip
    if storages.in_folder(place.storage):
        for content in place.storage.content:
            if content in volume_names.NAMES:
                files = _snapshots(place) if place.storage.type == "pbs" else _files(place, content)
                yield from (one for one in files if vmid in (0, one.vmid) or content in LISTED_WITHOUT_OWNER)


def of_vm(world: World, node: Node, vmid: int) -> list[Listed]:
    """The disk images that are named after a VM, on every storage that the node may use."""
    known = storages.all_storages(world).values()
    usable = [one for one in known if storages.is_on(one, node) and storages.is_active(world, one, node)]
    places = [Place(world, node, one) for one in usable]
    return [listed for place in places for listed in listing(place, vmid) if listed.content == "images"]


def next_name(place: Place, vmid: int, form: str) -> str:
    """The name with the lowest free number for a new disk of a VM."""
    _notice_files(place)
    ending = re.escape(f".{form}") if place.storage.type == "nfs" else ""
    pattern = re.compile(rf"(?:vm|base|subvol|basevol)-{vmid}-disk-(\d+){ending}")
    taken = {int(found[1]) for name in place.volumes if (found := pattern.match(posixpath.basename(name)))}
    number = next(n for n in range(len(taken) + 1) if n not in taken)
    return full_name(place, vmid, f"vm-{vmid}-disk-{number}", form)


def full_name(place: Place, vmid: int, stem: str, form: str) -> str:
    """Return a volume's full name, which has a directory and an extension only on file storages."""
    return f"{vmid}/{stem}.{form}" if storages.in_folder(place.storage) else stem


def default_format(storage: Storage, wanted: str = "") -> str:
    """Return the requested format if the storage supports it, and otherwise its default."""
    return wanted if wanted in FORMATS.get(storage.type, ("raw",)) else "raw"


def unsupported_format(place: Place, form: str) -> str:
    """How a storage refuses the format of a new disk."""
    if place.storage.type not in REFUSED_AT:
        return f"unsupported format '{form}'"
    module, lines = REFUSED_AT[place.storage.type]
    line = next(line for release, line in lines.items() if place.world.profile.release.startswith(release))
    return f"unsupported format '{form}' at /usr/share/perl5/PVE/Storage/{module}.pm line {line}."


def allocate(place: Place, vmid: int, name: str, size_bytes: int, log: Log, origin: Content | None = None) -> Volume:
    """Make a disk image of that name. Raises ApiError: name taken, format not possible, no space."""
    form = volume_names.parse(place.storage, name).format
    wanted_bytes, size_bytes = size_bytes, _in_extents(place, size_bytes)
    volume = Volume(place.storage.name, name, form, size_bytes, vmid, place.world.clock.now(), origin=origin)
    volume.used_bytes = _used_bytes(volume)
    where = volume_names.path(place.storage, name)
    if exists(place, name):
        raise refused(_taken_text(place.storage, where, name))
    if storages.in_folder(place.storage):
        _write_file(place, volume, where)
        log.append(f"Formatting '{where}', {creation_options(form, size_bytes)}")
    else:
        _reserve(place, volume, log)
    place.volumes[name] = volume
    if place.storage.type == "lvmthin":
        log.extend(lvm.created(name, wanted_bytes, size_bytes, _overcommitted(place)))
        if not place.world.profile.release.startswith("8"):  # from 9 on, Proxmox switches its autoactivation off
            log.append(f"  Logical volume {lvm.group(place.storage)}/{name} changed.")
    return volume


def resize(place: Place, volume: Volume, size_bytes: int, log: Log) -> None:
    """Give a disk image its new size. Raises ApiError without space or on a template's disk."""
    where = volume_names.path(place.storage, volume.name)
    if volume.is_base and storages.in_folder(place.storage):
        log.append(f"qemu-img: Could not open '{where}': Could not open '{where}': Operation not permitted")
        command = f"/usr/bin/qemu-img resize '--preallocation=off' -f {volume.format} {where} {size_bytes}"
        raise refused(f"command '{command}' failed: exit code 1")
    if storages.is_thick(place.storage):
        added_bytes = storages.reserved_bytes(size_bytes) - storages.reserved_bytes(volume.size_bytes)
        if added_bytes > storages.room(place.world, place.storage, place.node).available_bytes:
            dataset = storages.dataset(place.storage, volume.name)
            raise refused(f"zfs error: cannot set property for '{dataset}': size is greater than available space")
    before_bytes, volume.size_bytes = volume.size_bytes, _in_extents(place, size_bytes)
    if storages.in_folder(place.storage):
        _write_file(place, volume, where)
        log.append("Image resized.")
    elif place.storage.type == "lvmthin":
        path = f"{lvm.group(place.storage)}/{volume.name}"
        log.extend(lvm.resized(path, before_bytes, size_bytes, volume.size_bytes, _overcommitted(place)))


def set_used(place: Place, volume: Volume, used_bytes: int) -> None:
    """Set the space that a disk image uses, even beyond the capacity of its storage."""
    volume.used_bytes, files = used_bytes, place.node.files
    where = volume_names.path(place.storage, volume.name)
    if storages.in_folder(place.storage) and files.is_file(where):
        files.keep(files.entry(where), DiskImage(volume.format, volume.size_bytes, used_bytes))


def remove(place: Place, name: str, log: Log) -> None:
    """Remove a volume. On a directory storage, a missing volume is not an error. Raises ApiError."""
    parsed = volume_names.parse(place.storage, name)
    where = volume_names.path(place.storage, name)
    if parsed.content == "images":
        _remove_image(place, name, where, log)
    elif place.node.files.is_file(where + PROTECTION_MARK):
        raise refused(f"cannot remove protected volume '{name}' on '{place.storage.name}'")
    elif place.node.files.is_file(where):
        place.node.files.remove(where)


def reassign(place: Place, name: str, vmid: int) -> Volume:
    """Rename a disk image so that it belongs to another VM. Raises ApiError."""
    volume = rename(place, name, next_name(place, vmid, volume_names.parse(place.storage, name).format))
    volume.vmid = vmid
    return volume


def rename(place: Place, name: str, new: str) -> Volume:
    """Give a disk image another name. Raises ApiError."""
    volume = find(place, name)
    if volume is None:
        raise refused(f"volume '{place.storage.name}:{name}' does not exist")
    if storages.in_folder(place.storage):
        where = volume_names.path(place.storage, new)
        place.node.files.make_folder(posixpath.dirname(where), parents=True)
        place.node.files.rename(volume_names.path(place.storage, name), where)
    del place.volumes[name]
    volume.name = new
    place.volumes[new] = volume
    return volume


def copy(source: Place, volume: Volume, target: Place, name: str, log: Log) -> Volume:
    """Copy a disk image, and return the object for the original. Raises ApiError.

    `volume` itself becomes the copy, so that a running guest continues on it.
    """
    require_room(target, volume)
    made, left = allocate(target, volume.vmid, name, volume.size_bytes, log), replace(volume)
    source.world.guests.write_disk(left, source.world.guests.read_disk(volume))
    source.volumes[left.name] = left
    volume.storage, volume.name, volume.format, volume.created_at = made.storage, name, made.format, made.created_at
    target.volumes[name] = volume
    set_used(target, volume, volume.used_bytes)
    return left


def require_room(target: Place, *copied: Volume) -> None:
    """Refuse unless copies of these disk images fit. Raises ApiError."""
    is_thick = storages.is_thick(target.storage)
    needed = sum(storages.reserved_bytes(one.size_bytes) if is_thick else one.used_bytes for one in copied)
    if needed > storages.room(target.world, target.storage, target.node).available_bytes:
        raise refused("No space left on device")


def creation_options(form: str, size_bytes: int) -> str:
    """What qemu-img says of the image it makes."""
    if form == "vmdk":
        return f"fmt=vmdk size={size_bytes} compat6=off hwversion=undefined"
    if form == "qcow2":
        return (
            "fmt=qcow2 cluster_size=65536 extended_l2=off preallocation=metadata compression_type=zlib"
            f" size={size_bytes} lazy_refcounts=off refcount_bits=16"
        )
    return f"fmt={form} size={size_bytes} preallocation=off"


def _files(place: Place, content: str) -> Iterator[Listed]:
    folder = posixpath.join(place.storage.path, volume_names.FOLDERS[content])
    if not place.node.files.is_folder(folder):
        return
    for file in place.node.files.names(folder):
        where = posixpath.join(folder, file)
        if place.node.files.is_file(where) and volume_names.NAMES[content].fullmatch(f"{content}/{file}"):
            entry = place.node.files.entry(where)
            is_renamed = content == "backup" and volume_names.is_renamed(file)
            yield Listed(
                volid=f"{place.storage.name}:{content}/{file}",
                content=content,
                format=volume_names.file_format(content, file),
                size_bytes=place.node.files.content(where).size_bytes,
                created_at=entry.changed if is_renamed else entry.modified,
                vmid=volume_names.parse(place.storage, f"{content}/{file}").vmid,
                is_protected=place.node.files.is_file(where + PROTECTION_MARK),
            )


def _snapshots(place: Place) -> Iterator[Listed]:
    """List the backups on a Proxmox Backup Server."""
    files, folder = place.node.files, posixpath.join(place.storage.path, volume_names.FOLDERS["backup"])
    for file in files.names(folder) if files.is_folder(folder) else ():
        if found := volume_names.SNAPSHOT.fullmatch(file.replace("_", "/")):
            where = posixpath.join(folder, file)
            yield Listed(
                volid=f"{place.storage.name}:{found[0]}",
                content="backup",
                format="pbs-vm",
                size_bytes=files.content(where).size_bytes,
                created_at=files.entry(where).modified,
                vmid=int(found[1]),
                is_protected=files.is_file(where + PROTECTION_MARK),
            )


def protect(place: Place, name: str, *, is_protected: bool) -> None:
    """Keep a backup from being pruned, or end that. Source: update_volume_attribute in DirPlugin.pm."""
    if volume_names.parse(place.storage, name).content != "backup":
        raise refused("only backups support attribute 'protected'")
    mark = volume_names.path(place.storage, name) + PROTECTION_MARK
    if is_protected:
        place.node.files.write(mark, b"")
    elif place.node.files.is_file(mark):
        place.node.files.remove(mark)


def _notice_files(place: Place) -> None:
    """Take account of images that were put or removed behind Proxmox's back, through the shell."""
    if not storages.in_folder(place.storage):
        return
    files = place.node.files
    for name in [name for name in place.volumes if not files.is_file(volume_names.path(place.storage, name))]:
        del place.volumes[name]
    folder = posixpath.join(place.storage.path, "images")
    owners = [one for one in files.names(folder) if one.isdigit()] if files.is_folder(folder) else []
    known = {posixpath.join(str(volume.vmid), posixpath.basename(name)) for name, volume in place.volumes.items()}
    for owner in owners:
        for file in files.names(posixpath.join(folder, owner)):
            if volume_names.IMAGE_NAME.fullmatch(file) and f"{owner}/{file}" not in known:
                _adopt(place, int(owner), file)


def _adopt(place: Place, vmid: int, file: str) -> None:
    where = posixpath.join(place.storage.path, "images", str(vmid), file)
    content = place.node.files.content(where)
    facts = inspect(content)
    created_at = place.node.files.entry(where).modified
    name = f"{vmid}/{file}"
    volume = Volume(place.storage.name, name, facts.format, facts.size_bytes, vmid, created_at, origin=content)
    volume.used_bytes = content.allocated_bytes
    place.volumes[name] = volume


def _used_bytes(volume: Volume) -> int:
    copied = volume.origin.allocated_bytes if volume.origin else 0
    return max(copied, METADATA_BYTES if volume.format == "qcow2" else 0)


def _write_file(place: Place, volume: Volume, where: str) -> None:
    try:
        place.node.files.make_folder(posixpath.dirname(where), parents=True)
        place.node.files.write(where, DiskImage(volume.format, volume.size_bytes, volume.used_bytes), mode=0o640)
    except OSError as error:
        raise refused(f"unable to create image: qemu-img: {where}: Could not write: {error.strerror}") from error


def _in_extents(place: Place, size_bytes: int) -> int:
    unit = EXTENT_BYTES.get(place.storage.type, 1)
    return -(-size_bytes // unit) * unit


def _overcommitted(place: Place) -> str:
    pool_bytes = storages.room(place.world, place.storage, place.node).total_bytes
    return lvm.overcommitted(place.storage, sum(volume.size_bytes for volume in place.volumes.values()), pool_bytes)


def _reserve(place: Place, volume: Volume, log: Log) -> None:
    """Reserve space. A thin volume requires only that its pool is not full."""
    is_thick = storages.is_thick(place.storage)
    needed = storages.reserved_bytes(volume.size_bytes) if is_thick else max(1, volume.used_bytes)
    _need_space(place, needed, volume.name, log)


def _need_space(place: Place, needed_bytes: int, name: str, log: Log) -> None:
    if needed_bytes <= storages.room(place.world, place.storage, place.node).available_bytes:
        return
    if place.storage.type == "zfspool":
        raise refused(f"zfs error: cannot create '{storages.dataset(place.storage, name)}': out of space")
    group, pool = lvm.group(place.storage), lvm.pool(place.storage)
    log.append(WarningLine(f"  WARNING: Thin pool {pool} is out of data space."))
    text = f"free space in thin pool {pool} reached threshold."
    raise refused(f"lvcreate '{group}/{name}' error:   Cannot create new thin volume, {text}")


def _taken_text(storage: Storage, where: str, name: str) -> str:
    if storages.in_folder(storage):
        return f"disk image '{where}' already exists"
    if storage.type == "zfspool":
        return f"zfs error: cannot create '{storages.dataset(storage, name)}': dataset already exists"
    group = lvm.group(storage)
    return f'lvcreate \'{group}/{name}\' error:   Logical Volume "{name}" already exists in volume group "{group}"'


def _is_busy(place: Place, name: str) -> bool:
    """Return whether a volume cannot be removed. An open file can be, but an open block device cannot."""
    volid = f"{place.storage.name}:{name}"
    if volid in place.world.busy_volumes:
        return True
    if storages.in_folder(place.storage):
        return False
    if any(unit.open_volid == volid for unit in place.node.units.values()):
        return True
    return any(volid in vm.open_fleecing_images for vm in place.world.vms.values())


def _remove_image(place: Place, name: str, where: str, log: Log) -> None:
    if _is_busy(place, name):
        if place.storage.type == "zfspool":
            raise refused(f"zfs error: cannot destroy '{storages.dataset(place.storage, name)}': dataset is busy")
        raise refused(f"unable to remove '{where}' - Device or resource busy")
    volume = find(place, name)
    if volume is None:
        if storages.in_folder(place.storage):
            log.append(f"disk image '{where}' does not exist")
        return
    del place.volumes[name]
    if storages.in_folder(place.storage):
        place.node.files.remove(where)
        folder = posixpath.dirname(where)
        if not place.node.files.names(folder):
            place.node.files.remove_folder(folder)
    elif place.storage.type == "lvmthin":
        log.append(f'  Logical volume "{name}" successfully removed.')
