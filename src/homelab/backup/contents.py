"""What a backup holds besides the cluster's database. The fields of `Manifest` are the keys of manifest.json."""

from __future__ import annotations

import posixpath
from collections.abc import Mapping
from typing import NamedTuple

from homelab.k3s_manager import flags
from homelab.k3s_manager.join.inherited_settings import MANIFESTS, PRIVATE, SKIP, CopiedFile, paths_named_by
from homelab.model import VmConfig
from homelab.settings import Secret

OF_POD = "hostPath of a pod"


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
    """Describes the cluster. A new field needs a default, so that older files are still read.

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

    def settings(self) -> flags.Settings:
        """What K3sServer.settings returned on that server. Raises Misunderstood."""
        return flags.read_settings(self.unit.reveal(), self.text, self.names_in, self.name)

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

        flags.read_settings(self.unit.reveal(), text, self.names_in, self.name)
        return paths

    def _skips(self) -> list[str]:
        folder = posixpath.normpath(f"{flags.data_folder(self.settings())}/{MANIFESTS}")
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
