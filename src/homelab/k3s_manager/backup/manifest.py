"""The contents of a backup other than the database, and the format of manifest.json."""

from collections.abc import Mapping
from typing import Any, NamedTuple, TypeVar

from homelab.k3s_manager.backup.node_files import NodeFiles
from homelab.k3s_manager.workloads.longhorn_replicas import Replica
from homelab.model import VmConfig
from homelab.model.settings import Secret, is_address

POD_HOST_PATH = "hostPath of a pod"

Value = TypeVar("Value")


class SavedVm(NamedTuple):
    """A managed VM."""

    number: int
    """The n of its NODE_n."""
    node: str
    """The Proxmox host that it was on."""
    vmid: int
    values: Mapping[str, str]
    """Its Proxmox config, without the password."""
    pool: str = ""

    @property
    def config(self) -> VmConfig:
        """The parsed config, with the name, MACs, SMBIOS UUID, ipconfig0, and each disk's storage and size."""
        return VmConfig(self.values)


class SavedNode(NamedTuple):
    """A Node of the cluster."""

    name: str
    is_server: bool
    addresses: tuple[str, ...]
    system_uuid: str
    vm: SavedVm | None = None
    """None if the machine is not a managed VM."""
    k3s_release: str = ""
    """The release that it ran. Empty if it was not Ready, or if an earlier version created the backup."""

    @property
    def address(self) -> str:
        """Its IP address, or an empty string."""
        return next(filter(is_address, self.addresses), "")

    @property
    def ip_config(self) -> str:
        """The network settings that cloud-init applied to its VM, or an empty string."""
        return self.vm.values.get("ipconfig0", "") if self.vm else ""


class VolumeRecord(NamedTuple):
    """A PersistentVolume or a pod's host path. Its data is not in the backup.

    `claim`, `node` and `path` are empty if they do not apply.
    """

    name: str
    claim: str
    """The claim as NAMESPACE/NAME or, for the kind POD_HOST_PATH, the pod."""
    kind: str
    """The volume source, such as hostPath, local, nfs or csi."""
    node: str
    path: str
    size: str
    """The capacity, such as 2Gi."""
    used_bytes: int | None = None
    """None if unknown."""
    may_move: bool = False
    """Nothing binds its pods to `node`. On another node they would get a different directory at the same path."""
    driver: str = ""
    """The CSI driver, such as driver.longhorn.io. Earlier versions did not record it."""

    @property
    def title(self) -> str:
        return f"{self.claim} ({self.path})" if self.kind == POD_HOST_PATH else self.claim or self.name


class Manifest(NamedTuple):
    """Describes the cluster. A new key needs a default in manifest_from_json, so that older files remain readable."""

    created_at: int
    """In Unix seconds."""
    taken_on: str
    """The Node of the server that the database was taken from."""
    k3s_release: str
    """The release that ran on that server."""
    etcd_version: str
    """For example 3.5.21. Empty for SQLite."""
    ca_hashes: tuple[str, ...]
    """The CA hashes, as in KnownCluster."""
    cluster_uid: str
    """The UID, as in KnownCluster."""
    members: tuple[SavedNode, ...]
    volumes: tuple[VolumeRecord, ...]
    gaps: tuple[str, ...] = ()
    """What could not be saved, apart from the data of volumes."""
    os_changes: Mapping[str, str] = {}
    """A description of the user's changes on each VM's OS disk, by VM name. Only `homelab backup` scans for them."""
    replicas: tuple[Replica, ...] | None = None
    """Those of Longhorn. None if they could not be read, or if an earlier version created the backup."""

    @property
    def has_etcd(self) -> bool:
        return self.etcd_version != ""


class Backup(NamedTuple):
    """The contents of a backup, except for the database."""

    manifest: Manifest
    token: Secret
    servers: tuple[NodeFiles, ...]
    """Omits servers that could not be read, but always includes `taken_on`."""
    env: Mapping[str, str]
    """The keys of `.env` that are not secrets."""
    setup_scripts: Mapping[str, bytes] = {}
    """The content of each setup script, by its key in `env`."""
    agents: tuple[NodeFiles, ...] = ()
    """Omits agents that could not be read."""
    has_all_files: bool = True
    """False if an earlier version created the backup. It then lacks agents and the files that k3s finds by location."""

    @property
    def nodes(self) -> tuple[NodeFiles, ...]:
        return (*self.servers, *self.agents)

    def files_of(self, name: str) -> NodeFiles | None:
        return next((node for node in self.nodes if node.name == name), None)


# --- manifest.json ----------------------------------------------------------------------------------------------------


def manifest_to_json(manifest: Manifest) -> dict[str, object]:
    return {
        "made_at": manifest.created_at,
        "taken_on": manifest.taken_on,
        "k3s_release": manifest.k3s_release,
        "etcd_version": manifest.etcd_version,
        "authorities": list(manifest.ca_hashes),
        "cluster_uid": manifest.cluster_uid,
        "members": [_member_to_json(member) for member in manifest.members],
        "volumes": [volume_to_json(volume) for volume in manifest.volumes],
        **({"gaps": list(manifest.gaps)} if manifest.gaps else {}),
        **({"os_changes": dict(manifest.os_changes)} if manifest.os_changes else {}),
        **({} if manifest.replicas is None else {"longhorn_replicas": list(map(_replica_to_json, manifest.replicas))}),
    }


def manifest_from_json(document: Mapping[str, Any]) -> Manifest:
    """Ignore unknown keys. Raise ValueError if a required key is missing or a value has the wrong type."""
    has_replicas = "longhorn_replicas" in document
    return Manifest(
        created_at=_value(document, "made_at", int),
        taken_on=_value(document, "taken_on", str),
        k3s_release=_value(document, "k3s_release", str),
        etcd_version=_value(document, "etcd_version", str),
        ca_hashes=_items(document, "authorities", str),
        cluster_uid=_value(document, "cluster_uid", str),
        members=tuple(map(_member_from_json, _items(document, "members", dict))),
        volumes=tuple(map(_volume_from_json, _items(document, "volumes", dict))),
        gaps=_items(document, "gaps", str) if "gaps" in document else (),
        os_changes=string_map(document.get("os_changes", {}), "os_changes"),
        replicas=tuple(map(_replica_from_json, _items(document, "longhorn_replicas", dict))) if has_replicas else None,
    )


def _member_to_json(member: SavedNode) -> dict[str, object]:
    return {
        "name": member.name,
        "is_server": member.is_server,
        "addresses": list(member.addresses),
        "system_uuid": member.system_uuid,
        "vm": _vm_to_json(member.vm) if member.vm else None,
        **({"k3s_release": member.k3s_release} if member.k3s_release else {}),
    }


def _member_from_json(document: Mapping[str, Any]) -> SavedNode:
    return SavedNode(
        name=_value(document, "name", str),
        is_server=_value(document, "is_server", bool),
        addresses=_items(document, "addresses", str),
        system_uuid=_value(document, "system_uuid", str),
        vm=None if document.get("vm") is None else _vm_from_json(_value(document, "vm", dict)),
        k3s_release=_value(document, "k3s_release", str, default=""),
    )


def _vm_to_json(saved: SavedVm) -> dict[str, object]:
    return {
        "number": saved.number,
        "node": saved.node,
        "vmid": saved.vmid,
        "values": dict(saved.values),
        "pool": saved.pool,
    }


def _vm_from_json(document: Mapping[str, Any]) -> SavedVm:
    return SavedVm(
        number=_value(document, "number", int),
        node=_value(document, "node", str),
        vmid=_value(document, "vmid", int),
        values=string_map(document.get("values"), "values"),
        pool=_value(document, "pool", str, default=""),
    )


def volume_to_json(volume: VolumeRecord) -> dict[str, object]:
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
        **({"driver": volume.driver} if volume.driver else {}),
    }


def _volume_from_json(document: Mapping[str, Any]) -> VolumeRecord:
    return VolumeRecord(
        name=_value(document, "name", str),
        claim=_value(document, "claim", str),
        kind=_value(document, "kind", str),
        node=_value(document, "node", str),
        path=_value(document, "path", str),
        size=_value(document, "size", str),
        used_bytes=None if document.get("used_bytes") is None else _value(document, "used_bytes", int),
        may_move=_value(document, "may_move", bool, default=False),
        driver=_value(document, "driver", str, default=""),
    )


def _replica_to_json(replica: Replica) -> dict[str, object]:
    return {"volume": replica.volume, "node": replica.node, "path": replica.path, "has_failed": replica.has_failed}


def _replica_from_json(document: Mapping[str, Any]) -> Replica:
    return Replica(
        volume=_value(document, "volume", str),
        node=_value(document, "node", str),
        path=_value(document, "path", str),
        has_failed=_value(document, "has_failed", bool),
    )


def string_map(value: object, name: str) -> dict[str, str]:
    """Return a JSON object whose values are all strings. Raise ValueError for anything else."""
    return {key: _require_type(item, name, str) for key, item in _require_type(value, name, dict).items()}


def _value(document: Mapping[str, Any], key: str, kind: type[Value], default: Value | None = None) -> Value:
    return _require_type(document.get(key, default), key, kind)


def _items(document: Mapping[str, Any], key: str, kind: type[Value]) -> tuple[Value, ...]:
    return tuple(_require_type(item, key, kind) for item in _value(document, key, list))


def _require_type(value: object, name: str, kind: type[Value]) -> Value:
    if type(value) is not kind:
        raise ValueError(f"{name} is missing or has the wrong type")
    return value
