"""/nodes/{node}/storage/{storage}/content, and the configuration in a backup."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pvelab.proxmox import workers
from pvelab.proxmox.responses import Answer, ApiError, bad_parameter, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import access, backups, images, permissions, storages, volume_names, volumes
from pvelab.proxmox.rules.volumes import Listed, Log, Place
from pvelab.proxmox.state import Storage, Task

CONTENT = "/nodes/{node}/storage/{storage}/content"
VOLUME = CONTENT + "/{volume}"
BLOCK_BYTES = 4096
KIB = 1024


@route("GET", CONTENT)
def list_content(call: Call) -> list[dict[str, Any]]:
    place = volumes.at(call.world, call.node, call.params["storage"])
    wanted = call.params.get("content")
    return [
        _shown(place.storage, listed) | _verification(place, listed)
        for listed in volumes.listing(place, int(call.params.get("vmid", 0)))
        if wanted in (None, listed.content) and _may_see(call, listed)
    ]


@route("POST", CONTENT)
def allocate(call: Call) -> Answer:
    place = volumes.at(call.world, call.node, call.params["storage"])
    name = call.params["filename"]
    form = _format(call.params)
    vmid = call.vmid
    if not name:
        name = volumes.next_name(place, vmid, form)
    elif storages.in_folder(place.storage):
        name = f"{vmid}/{name}"
    elif form not in volumes.FORMATS.get(place.storage.type, ("raw",)):
        raise refused(volumes.unsupported_format(place, form))
    elif not name.startswith(f"vm-{vmid}-"):
        raise refused(f"illegal name '{name}' - should be 'vm-{vmid}-*'")
    size = call.params["size"]
    size_bytes = images.parse_size(size) if size[-1].isalpha() else int(size) * KIB
    log: Log = []
    volume = volumes.allocate(place, vmid, name, size_bytes, log)
    return Answer(volume.volid, log=log)


@route("GET", VOLUME)
def read(call: Call) -> dict[str, Any]:
    volid, place, name = _volume(call)
    access.check_volume(call.world, call.caller, volid)
    parsed = volume_names.parse(place.storage, name)
    where = volume_names.path(place.storage, name)
    if not volumes.exists(place, name):
        if place.storage.type == "zfspool":
            raise refused(f"zfs error: cannot open '{storages.dataset(place.storage, name)}': dataset does not exist")
        raise refused(f"volume_size_info on '{volid}' failed - no format")
    image = volumes.find(place, name) if parsed.content == "images" else None
    if image:
        facts, used_bytes = images.ImageFacts(image.format, image.size_bytes), image.used_bytes
        used_bytes = 0 if place.storage.type == "lvmthin" else used_bytes
    else:
        content = call.node.files.content(where)
        facts, used_bytes = images.inspect(content), content.allocated_bytes
    used_bytes = -(-used_bytes // BLOCK_BYTES) * BLOCK_BYTES
    return {"format": facts.format, "path": where, "size": facts.size_bytes, "used": used_bytes}


@route("PUT", VOLUME)
def update(call: Call) -> None:
    volid, place, name = _volume(call)
    access.check_volume(call.world, call.caller, volid)
    if "notes" in call.params:
        raise ApiError(501, "pvelab does not implement the notes of a backup")
    if "protected" in call.params:
        volumes.protect(place, name, is_protected=call.flag("protected"))


@route("GET", "/nodes/{node}/vzdump/extractconfig")
def extract_config(call: Call) -> str:
    """Source: PVE/API2/VZDump.pm. Datastore.Allocate is enough to list a backup, but not to read it."""
    volid = call.params["volume"]
    access.check_volume(call.world, call.caller, volid)
    permissions.require(call.world, call.caller, f"/vms/{volumes.owner(call.world, volid)}", "VM.Backup")
    return backups.extract_config(call.world, call.node, volid)


@route("DELETE", VOLUME)
async def delete(call: Call) -> str:
    volid, place, name = _volume(call)
    parsed = volume_names.parse(place.storage, name)
    where = f"/storage/{place.storage.name}"
    if parsed.content == "backup" and parsed.vmid:
        permissions.require(call.world, call.caller, where, "Datastore.AllocateSpace")
        permissions.require(call.world, call.caller, f"/vms/{parsed.vmid}", "VM.Backup")
    else:
        permissions.require(call.world, call.caller, where, "Datastore.Allocate")

    async def work(task: Task) -> workers.Steps:
        yield 0.0
        volumes.remove(place, name, task.log)
        task.log.append(f"Removed volume '{volid}'")

    owner = f"{parsed.vmid}@" if parsed.vmid else ""
    job = workers.Job(call.node, "imgdel", f"{owner}{place.storage.name}", call.caller)
    return await workers.begin(call.world, job, work)


def _volume(call: Call) -> tuple[str, Place, str]:
    given, storage = call.params["volume"], call.params["storage"]
    volid = given if ":" in given else f"{storage}:{given}"
    named, name = volume_names.split(volid)
    if named != storage:
        raise bad_parameter("volume", f"storage ID mismatch ({named} != {storage})\n")
    return volid, volumes.at(call.world, call.node, storage), name


def _format(params: Mapping[str, str]) -> str:
    ending = params["filename"].rpartition(".")[2]
    form = params.get("format", ending if ending in ("raw", "qcow2", "vmdk") else "raw")
    if ending in ("raw", "qcow2", "vmdk") and ending != form:
        raise bad_parameter("format", f"different storage formats ({ending} != {form})")
    return form


def _may_see(call: Call, listed: Listed) -> bool:
    try:
        access.check_volume(call.world, call.caller, listed.volid)
    except ApiError:
        return False
    return True


def _verification(place: Place, listed: Listed) -> dict[str, Any]:
    """Only a Proxmox Backup Server verifies backups. Source: list_volumes in PBSPlugin.pm."""
    if (storages.key(place.storage, place.node), listed.volid) not in place.world.failed_verifications:
        return {}
    return {"verification": {"state": "failed", "upid": "UPID:pbs:0:0:0:0:verificationjob:store:root@pam:"}}


def _shown(storage: Storage, listed: Listed) -> dict[str, Any]:
    """A row as the storage's plugin gives it: only files have a `used`; the time is text on LVM, and missing on ZFS."""
    shown: dict[str, Any] = {
        "content": listed.content,
        "ctime": int(listed.created_at),
        "format": listed.format,
        "size": listed.size_bytes,
        "volid": listed.volid,
    }
    if listed.content == "images":
        shown |= {"vmid": listed.vmid}
        if storages.in_folder(storage):
            shown |= {"parent": None, "used": listed.used_bytes}
        elif storage.type == "zfspool":
            del shown["ctime"]
            shown |= {"name": listed.volid.partition(":")[2], "parent": None}
        else:
            shown["ctime"] = str(shown["ctime"])
    elif listed.vmid:
        subtype = "qemu" if storage.type == "pbs" else listed.volid.split("/")[-1].split("-")[1]
        shown |= {"subtype": subtype, "vmid": listed.vmid} | ({"protected": 1} if listed.is_protected else {})
    return shown
