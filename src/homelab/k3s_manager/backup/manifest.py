"""What a backup holds besides the cluster's database. Also defines the keys of manifest.json."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from typing import Any, NamedTuple, TypeVar

from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.shared_config import MANIFESTS, PRIVATE, SKIP, CopiedFile, paths_named_by
from homelab.model import VmConfig
from homelab.model.settings import Secret

OF_POD = "hostPath of a pod"

Value = TypeVar("Value")


class Vm(NamedTuple):
    """A VM of ours. `number` is the n of its NODE_n, `node` where it was, `values` its config without the password."""

    number: int
    node: str
    vmid: int
    values: Mapping[str, str]
    pool: str = ""

    @property
    def config(self) -> VmConfig:
        """Has its name, MACs, SMBIOS UUID, ipconfig0, and its disks with their storages and sizes."""
        return VmConfig(self.values)


class Member(NamedTuple):
    """A Node of the cluster. `vm` is None for a machine that is no VM of ours."""

    name: str
    is_server: bool
    addresses: tuple[str, ...]
    system_uuid: str
    vm: Vm | None = None


class Volume(NamedTuple):
    """A PersistentVolume, or a host path of a pod, whose data is not in the backup.

    `claim` is NAMESPACE/NAME, `kind` the key of its source, such as hostPath, local, nfs or csi. `claim`, `node` and
    `path` are empty if it has none. `size` is its capacity, such as 2Gi; `used_bytes` is None if unknown.
    `may_move`: nothing binds its pods to `node`, and on another one they would get a folder of the same path.
    For the kind OF_POD, `claim` is the pod.
    """

    name: str
    claim: str
    kind: str
    node: str
    path: str
    size: str
    used_bytes: int | None = None
    may_move: bool = False

    @property
    def title(self) -> str:
        return f"{self.claim} ({self.path})" if self.kind == OF_POD else self.claim or self.name


class Manifest(NamedTuple):
    """Describes the cluster. A new key needs a default in manifest_from_json, so that older files are still read.

    `made_at` is in Unix seconds. `taken_on` is the Node of the server whose database this is, and `k3s_release` is what
    ran there. `etcd_version` is such as 3.5.21, and empty for SQLite. `authorities` and `cluster_uid` are as in
    KnownCluster.
    """

    made_at: int
    taken_on: str
    k3s_release: str
    etcd_version: str
    authorities: tuple[str, ...]
    cluster_uid: str
    members: tuple[Member, ...]
    volumes: tuple[Volume, ...]

    @property
    def has_etcd(self) -> bool:
        return self.etcd_version != ""


class ServerFiles(NamedTuple):
    """How k3s is set up on the server with the Node `name`.

    `unit` is what `systemctl cat k3s` prints. `files` are its environment files, config.yaml with its drop-ins,
    registries.yaml, the `.skip` files of packaged components, and the files that settings name.
    """

    name: str
    unit: Secret
    files: tuple[CopiedFile, ...]

    def text(self, path: str) -> str | None:
        """None if the server had no such file."""
        found = (file for file in self.files if file.path == posixpath.normpath(path))
        return next((file.content.decode(errors="replace") for file in found), None)

    def names_in(self, folder: str) -> list[str]:
        folder = posixpath.normpath(folder)
        return [posixpath.basename(file.path) for file in self.files if posixpath.dirname(file.path) == folder]

    def settings(self) -> k3s_config.Settings:
        """What K3sServer.settings returned on that server. Raises Misunderstood."""
        return k3s_config.read_settings(self.unit.reveal(), self.text, self.names_in, self.name)

    def to_write(self, data_folder: str) -> tuple[CopiedFile, ...]:
        """The files that the settings name, and the `.skip` files, for a server with this data folder.

        Not those that the settings come from: they say where the server joined. Raises Misunderstood.
        """
        named = paths_named_by(self.settings(), self.text) - self._sources()
        skips = (f"{data_folder}/{MANIFESTS}/{posixpath.basename(path)}" for path in self._skips())
        return (*(one for one in self.files if one.path in named), *(CopiedFile(one, PRIVATE, b"") for one in skips))

    def unnamed(self) -> list[str]:
        """The paths of files that `backup` would not have taken. Raises Misunderstood."""
        known = {*paths_named_by(self.settings(), self.text), *self._sources(), *self._skips()}
        return [file.path for file in self.files if file.path not in known]

    def _sources(self) -> set[str]:
        paths = set()

        def text(path: str) -> str | None:
            paths.add(posixpath.normpath(path))
            return self.text(path)

        k3s_config.read_settings(self.unit.reveal(), text, self.names_in, self.name)
        return paths

    def _skips(self) -> list[str]:
        folder = posixpath.normpath(f"{k3s_config.data_folder(self.settings())}/{MANIFESTS}")
        return [f"{folder}/{name}" for name in self.names_in(folder) if name.endswith(SKIP)]


class Backup(NamedTuple):
    """`servers` lacks those that could not be read, but never `taken_on`. `env` has the keys that are no secrets.

    `setup_scripts` has the content of each setup script by its key in `env`.
    """

    manifest: Manifest
    token: Secret
    servers: tuple[ServerFiles, ...]
    env: Mapping[str, str]
    setup_scripts: Mapping[str, bytes] = {}


# --- manifest.json ----------------------------------------------------------------------------------------------------


def manifest_to_json(manifest: Manifest) -> dict[str, object]:
    return {
        "made_at": manifest.made_at,
        "taken_on": manifest.taken_on,
        "k3s_release": manifest.k3s_release,
        "etcd_version": manifest.etcd_version,
        "authorities": list(manifest.authorities),
        "cluster_uid": manifest.cluster_uid,
        "members": [_member_to_json(member) for member in manifest.members],
        "volumes": [volume_to_json(volume) for volume in manifest.volumes],
    }


def manifest_from_json(document: Mapping[str, Any]) -> Manifest:
    """Ignore unknown keys. Raise ValueError if a required key is missing or a value has the wrong type."""
    return Manifest(
        made_at=_value(document, "made_at", int),
        taken_on=_value(document, "taken_on", str),
        k3s_release=_value(document, "k3s_release", str),
        etcd_version=_value(document, "etcd_version", str),
        authorities=_items(document, "authorities", str),
        cluster_uid=_value(document, "cluster_uid", str),
        members=tuple(map(_member_from_json, _items(document, "members", dict))),
        volumes=tuple(map(_volume_from_json, _items(document, "volumes", dict))),
    )


def _member_to_json(member: Member) -> dict[str, object]:
    return {
        "name": member.name,
        "is_server": member.is_server,
        "addresses": list(member.addresses),
        "system_uuid": member.system_uuid,
        "vm": _vm_to_json(member.vm) if member.vm else None,
    }


def _member_from_json(document: Mapping[str, Any]) -> Member:
    return Member(
        name=_value(document, "name", str),
        is_server=_value(document, "is_server", bool),
        addresses=_items(document, "addresses", str),
        system_uuid=_value(document, "system_uuid", str),
        vm=None if document.get("vm") is None else _vm_from_json(_value(document, "vm", dict)),
    )


def _vm_to_json(vm: Vm) -> dict[str, object]:
    return {"number": vm.number, "node": vm.node, "vmid": vm.vmid, "values": dict(vm.values), "pool": vm.pool}


def _vm_from_json(document: Mapping[str, Any]) -> Vm:
    return Vm(
        number=_value(document, "number", int),
        node=_value(document, "node", str),
        vmid=_value(document, "vmid", int),
        values=string_map(document.get("values"), "values"),
        pool=_value(document, "pool", str, default=""),
    )


def volume_to_json(volume: Volume) -> dict[str, object]:
    """Return the volume as both manifest.json and `backup --json` list it."""
    return {
        "name": volume.name,
        "claim": volume.claim,
        "kind": volume.kind,
        "node": volume.node,
        "path": volume.path,
        "size": volume.size,
        "used_bytes": volume.used_bytes,
        "may_move": volume.may_move,
    }


def _volume_from_json(document: Mapping[str, Any]) -> Volume:
    return Volume(
        name=_value(document, "name", str),
        claim=_value(document, "claim", str),
        kind=_value(document, "kind", str),
        node=_value(document, "node", str),
        path=_value(document, "path", str),
        size=_value(document, "size", str),
        used_bytes=None if document.get("used_bytes") is None else _value(document, "used_bytes", int),
        may_move=_value(document, "may_move", bool, default=False),
    )


def string_map(value: object, name: str) -> dict[str, str]:
    """Return a JSON object whose values are all strings. Raise ValueError for anything else."""
    return {key: _checked(item, name, str) for key, item in _checked(value, name, dict).items()}


def _value(document: Mapping[str, Any], key: str, kind: type[Value], default: Value | None = None) -> Value:
    return _checked(document.get(key, default), key, kind)


def _items(document: Mapping[str, Any], key: str, kind: type[Value]) -> tuple[Value, ...]:
    return tuple(_checked(item, key, kind) for item in _value(document, key, list))


def _checked(value: object, name: str, kind: type[Value]) -> Value:
    if type(value) is not kind:
        raise ValueError(f"{name} is missing or has the wrong type")
    return value
