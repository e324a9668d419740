"""/storage, and a node's storages."""

from __future__ import annotations

import hashlib
from typing import Any

from pvelab.proxmox.formats import split_list
from pvelab.proxmox.responses import ApiError, bad_parameter, refused
from pvelab.proxmox.routes.call import Call, route
from pvelab.proxmox.rules import configs, identities, permissions, storages
from pvelab.proxmox.state import Storage

CONTROL = ("delete", "digest", "storage", "type")


@route("GET", "/nodes/{node}/storage")
def list_status(call: Call) -> list[dict[str, Any]]:
    known = storages.all_storages(call.world)
    if call.params.get("storage", next(iter(known), None)) not in known:
        raise bad_parameter("storage", "No such storage.")
    shown = []
    for storage in known.values():
        if storages.is_on(storage, call.node) and _is_wanted(call, storage):
            item = {**_status(call, storage), "storage": storage.name}
            if item["total"]:
                item["used_fraction"] = item["used"] / item["total"]
            shown.append(item)
    return shown


@route("GET", "/nodes/{node}/storage/{storage}/status")
def read_status(call: Call) -> dict[str, Any]:
    storage = storages.all_storages(call.world).get(call.params["storage"])
    if storage is None or not storages.is_on(storage, call.node):
        raise bad_parameter("storage", "No such storage.")
    return _status(call, storage)


@route("GET", "/storage")
def list_configured(call: Call) -> list[dict[str, Any]]:
    return [
        _configured(call, storage)
        for storage in storages.all_storages(call.world).values()
        if call.params.get("type", storage.type) == storage.type
        and call.may(f"/storage/{storage.name}", "Datastore.Audit", "Datastore.AllocateSpace")
    ]


@route("POST", "/storage")
def create(call: Call) -> dict[str, str]:
    name, kind = call.params["storage"], call.params["type"]
    known = storages.all_storages(call.world)
    options = {key: value for key, value in call.params.items() if key not in CONTROL}
    storages.check_new(kind, options)
    configs.require_lock(call.world, "storage.cfg", "create storage failed: ", node=call.node)
    if name in known:
        raise refused(f"create storage failed: storage ID '{name}' already defined")
    if kind == "nfs":
        options.setdefault("path", f"/mnt/pve/{name}")
    if kind == "pbs":
        options.setdefault("content", "backup")
        password = options.pop("password", "")
        call.world.pve.provide(f"/priv/storage/{name}.pw", f"{password}\n".encode(), mode=0o600)
    if kind == "zfspool":
        options.setdefault("mountpoint", f"/{options['pool']}")
    made = storages.from_options(name, kind, options, call.world.profile.release)
    storages.write(call.world, [*known.values(), made])
    for node in call.world.nodes.values() if storages.in_folder(made) else ():
        if storages.is_on(made, node):
            node.files.make_folder(made.path, parents=True)
    return {"storage": name, "type": kind}


@route("PUT", "/storage/{storage}")
def update(call: Call) -> dict[str, str]:
    name, known = call.params["storage"], storages.all_storages(call.world)
    if name not in known:
        raise refused(f"update storage failed: storage '{name}' does not exist")
    configs.require_lock(call.world, "storage.cfg", "update storage failed: ", node=call.node)
    storage = known[name]
    given = {key: value for key, value in call.params.items() if key not in CONTROL}
    deleted = split_list(call.params.get("delete", ""))
    try:
        storages.check_change(storage.type, given, deleted)
    except ApiError as error:
        raise refused(f"update storage failed: {error.reason}") from error
    options = {key: value for key, value in {**storage.options, **given}.items() if key not in deleted}
    known[name] = storages.from_options(name, storage.type, options, call.world.profile.release)
    storages.write(call.world, known.values())
    return {"storage": name, "type": storage.type}


@route("DELETE", "/storage/{storage}")
def delete(call: Call) -> None:
    name, known = call.params["storage"], storages.all_storages(call.world)
    configs.require_lock(call.world, "storage.cfg", "delete storage failed: ", node=call.node)
    if known.pop(name, None) is None:
        raise refused(f"delete storage failed: storage '{name}' does not exist")
    storages.write(call.world, known.values())
    permissions.forget(call.world, f"/storage/{name}")


def _configured(call: Call, storage: Storage) -> dict[str, Any]:
    flags = {name: int(value) for name, value in storage.options.items() if name in storages.FLAGS}
    digest = hashlib.sha1(call.world.pve.read(storages.CONFIG)).hexdigest()
    row = {**storage.options, **flags, "digest": digest, "storage": storage.name, "type": storage.type}
    if "content-dirs" in row and not identities.is_since_9_3(call.world):  # before libpve-storage-perl 9.1.17
        return row | {"content-dirs": dict(part.split("=", 1) for part in split_list(storage.options["content-dirs"]))}
    return row


def _is_wanted(call: Call, storage: Storage) -> bool:
    types = split_list(call.params.get("content", ""))
    return (
        call.params.get("storage", storage.name) == storage.name
        and (not types or any(name in storage.content for name in types))
        and not (storage.is_disabled and (types or call.flag("enabled")))
        and call.may(f"/storage/{storage.name}", "Datastore.Audit", "Datastore.AllocateSpace")
    )


def _status(call: Call, storage: Storage) -> dict[str, Any]:
    is_active = storages.is_active(call.world, storage, call.node)
    room = storages.room(call.world, storage, call.node) if is_active else storages.Room(0, 0)
    return {
        "active": int(is_active),
        "avail": room.available_bytes,
        "content": ",".join(storage.content),
        "enabled": int(not storage.is_disabled),
        "shared": int(storage.is_shared),
        "total": room.total_bytes,
        "type": storage.type,
        "used": room.used_bytes,
    }
