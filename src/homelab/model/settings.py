"""The configuration as types. config/ creates them from `.env`."""

from __future__ import annotations

import ipaddress
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from homelab.errors import Problem

ZONE_LABEL = "topology.kubernetes.io/zone"
"""The label with the Proxmox node of a VM, on its k3s Node."""


def is_address(text: str) -> bool:
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return False
    return True


def each_package_once(packages: Iterable[str]) -> tuple[str, ...]:
    """Packages as NAME or NAME=VERSION; of one that is there several times, the last."""
    return tuple({package.partition("=")[0]: package for package in packages}.values())


class Via(Enum):
    """--via: how to reach Proxmox. AUTO: the API, with SSH as fallback."""

    AUTO = "auto"
    API = "api"
    SSH = "ssh"


class StoppedVm(Enum):
    """STOPPED_VM: what to do with a VM that is down."""

    REPLACE = "replace"
    START = "start"
    KEEP = "keep"


class Role(Enum):
    """K3S_ROLE_n: what a VM is in the cluster."""

    AUTO = "auto"
    SERVER = "server"
    AGENT = "agent"


class Secret:
    """Text that is never shown: repr and str are `***`. Not a dataclass, since asdict() would expose it."""

    __slots__ = ("_text",)

    def __init__(self, text: str) -> None:
        self._text = text

    def reveal(self) -> str:
        return self._text

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Secret) and other._text == self._text

    def __hash__(self) -> int:
        return hash(self._text)

    def __repr__(self) -> str:
        return "***"

    __str__ = __repr__


class ApiToken(NamedTuple):
    """API_TOKEN `user@realm!tokenid=secret`, in its parts."""

    user: str
    token_id: str
    secret: Secret


@dataclass(frozen=True, slots=True)
class ScriptSource:
    """The setup script that a key of `.env` names. During a restore, `backup_copy` replaces a missing file."""

    key: str
    path: Path
    backup_copy: bytes | None = field(default=None, repr=False)


class NodeConfig(NamedTuple):
    """One configured Proxmox node and the VM wanted on it. Source: the keys numbered n.

    `labels` are set on the VM's k3s Node, besides its zone. `packages` are installed in the VM, each as NAME or
    NAME=VERSION. `is_often_off`: it is no failure if the node does not answer.
    """

    number: int
    name: str
    is_enabled: bool
    host: str | None
    api_port: int
    ssh_port: int
    fingerprint: str | None
    storage: str | None
    disk_storage: str
    image_storage: str | None
    cpu_ratio: float
    memory_ratio: float
    bridges: tuple[str, ...]
    vmid: int | None
    vm_name: str
    cores: int | None
    memory_mib: int | None
    disk_bytes: int
    ip_config: str
    role: Role
    labels: tuple[tuple[str, str], ...] = ()
    packages: tuple[str, ...] = ()
    is_often_off: bool = False
    vm_named_after: str = ""
    """The node's name in `.env`, from which that of the VM follows; empty if VM_NAME_n is set."""
    setup_scripts: tuple[ScriptSource, ...] = ()
    """VM_SETUP_SCRIPT and VM_SETUP_SCRIPT_n, in the order in which they run."""

    def key(self, name: str) -> str:
        """The `.env` key of this node: key("STORAGE") is STORAGE_2 for node 2."""
        return f"{name}_{self.number}"


class ApiConfig(NamedTuple):
    """How to speak to port 8006. `token` is None only with --via ssh."""

    token: ApiToken | None
    ca_bundle: Path | None


class SshConfig(NamedTuple):
    """How to log in to Proxmox nodes, guests and existing k3s servers."""

    user: str
    key_path: Path | None
    known_hosts: Path | None
    guest_port: int


class GuestConfig(NamedTuple):
    """What every VM gets from cloud-init. `public_keys_file`: where another key can be added."""

    user: str
    password: Secret | None
    public_keys: str
    nameserver: str | None
    upgrades_packages: bool
    cpu_type: str
    start_timeout_s: float
    public_keys_file: Path | None = None


@dataclass(frozen=True, slots=True)
class SigningKey:
    """An OpenPGP key file, and the fingerprint that it must have, in upper case."""

    armored: str = field(repr=False)
    fingerprint: str


class ImageConfig(NamedTuple):
    """The cloud image. Without `sha256` its checksum is read from a signed list, unless `is_unverified`.

    `sums_url` defaults to the SHA256SUMS beside `url`, `signing_key` to Ubuntu's.
    """

    name: str
    url: str
    sha256: str | None
    is_unverified: bool
    sums_url: str | None = None
    signing_key: SigningKey | None = None


class K3sConfig(NamedTuple):
    """The cluster to join; without `existing_servers`, VMs join none.

    `server_url` is the address for joining, such as a VIP; by default the server that answers. `kubeconfigs` are files
    with access to the Kubernetes API. `is_airgapped`: k3s's container images are copied to the VMs too.
    `is_new_cluster`: create-cluster is about to create the cluster, with the release that `channel_url` names.
    """

    existing_servers: tuple[str, ...]
    version: str | None
    install_url: str
    artifact_url: str | None
    server_url: str | None = None
    kubeconfigs: tuple[Path, ...] = ()
    is_airgapped: bool = False
    is_new_cluster: bool = False
    channel_url: str = ""

    @property
    def is_join_wanted(self) -> bool:
        return bool(self.existing_servers)

    @property
    def are_members_wanted(self) -> bool:
        """Will the VMs join a cluster, even if it has yet to be created?"""
        return self.is_join_wanted or self.is_new_cluster


class Window(NamedTuple):
    """A part of each day, in minutes since midnight; `until` is earlier than `since` if midnight is in it."""

    since: int
    until: int

    def has(self, minute: int) -> bool:
        if self.since <= self.until:
            return self.since <= minute < self.until
        return minute >= self.since or minute < self.until


class Policy(NamedTuple):
    """Limits for what a run may do.

    With `renew_after_days`, unattended runs renew systems that are older, in the `renew_window`. Old system disks are
    deleted after `keep_old_disk_days`; None: never.
    """

    stopped_vm: StoppedVm
    max_replacements: int
    max_parallel: int
    host_reserve_mib: int
    renew_after_days: int | None = None
    keep_old_disk_days: int | None = None
    renew_window: Window | None = None


class MessageConfig(NamedTuple):
    """Whom an unattended run tells how it ended. Whoever knows such a URL can use it, so both are secrets."""

    ping_url: Secret | None = None
    notify_url: Secret | None = None


NOBODY = MessageConfig()


class BackupConfig(NamedTuple):
    """`folder` is None for the default one. `is_scheduled`: unattended runs make backups."""

    folder: Path | None = None
    is_scheduled: bool = True


USUAL_BACKUPS = BackupConfig()


class DroppedNode(NamedTuple):
    """A node with invalid settings; the run continues with the others."""

    number: int
    name: str
    problems: tuple[Problem, ...]


class RequestByName(NamedTuple):
    """The options of the command line, with nodes and VMs by name."""

    nodes: tuple[str, ...] = ()
    replaced: tuple[str, ...] = ()
    forced: tuple[str, ...] = ()
    is_unattended: bool = False
    data_loss: tuple[str, ...] = ()
    undone: tuple[str, ...] = ()
    moved: tuple[str, ...] = ()
    renewed: tuple[str, ...] = ()
    data_storage: str = ""
    skips_setup_script: bool = False


class Operation(Enum):
    """What is to be done with one VM."""

    RECONCILE = auto()
    """Whatever its state calls for."""
    REBUILD = auto()
    """Install a fresh OS, because the user named the VM."""
    RENEW = auto()
    """Install a fresh OS, because `renew` chose the VM. More guards apply than for REBUILD."""
    UPDATE_OS = auto()
    """Update its packages, because `renew` chose the VM and cannot rebuild it."""
    UNDO = auto()
    """Boot from its previous OS disk."""
    ADD_DATA_DISK = auto()
    """Move its k3s data to a disk of its own."""


class VmRequest(NamedTuple):
    """What is requested for one VM."""

    operation: Operation = Operation.RECONCILE
    force: bool = False
    """--force-replace"""
    allow_data_loss: bool = False
    """--allow-data-loss"""

    @property
    def has_operation(self) -> bool:
        """Return True if an operation is requested, whatever the state of the VM."""
        return self.operation is not Operation.RECONCILE

    @property
    def is_named(self) -> bool:
        """Return True if the user chose this VM for the operation, rather than `renew`."""
        return self.operation in (Operation.REBUILD, Operation.UNDO, Operation.ADD_DATA_DISK)


class Request(NamedTuple):
    """What the command line asks of a run. Each VM is identified by the number of its block in `.env`."""

    is_unattended: bool = False
    only: frozenset[int] | None = None
    """The VMs that the run is limited to, or None for all."""
    vms: Mapping[int, VmRequest] = MappingProxyType({})
    """The VMs for which something particular is requested."""
    data_storage: str = ""
    """The storage for new data disks, if it is not that of the VM."""
    is_restore: bool = False
    skips_setup_script: bool = False

    def for_vm(self, number: int | None) -> VmRequest:
        """Return the request for one VM. `number` is None for a VM that `.env` does not describe."""
        return VmRequest() if number is None else self.vms.get(number, VmRequest())

    def is_worked_on(self, number: int) -> bool:
        return self.only is None or number in self.only


PLAIN_RUN = Request()


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of `.env` and the environment, and the options of the command line.

    `file` is the `.env` that was read; None if there is none. `texts` are the keys that are set, without secrets.
    """

    nodes: tuple[NodeConfig, ...]
    dropped: tuple[DroppedNode, ...]
    warnings: tuple[str, ...]
    node_domain: str
    fallback_addresses: tuple[str, ...]
    api_port: int
    ssh_port: int
    api: ApiConfig
    ssh: SshConfig
    guest: GuestConfig
    image: ImageConfig
    k3s: K3sConfig
    policy: Policy
    messages: MessageConfig = NOBODY
    request: Request = PLAIN_RUN
    file: Path | None = field(default=None, compare=False)
    backup: BackupConfig = USUAL_BACKUPS
    texts: Mapping[str, str] = field(default_factory=dict, compare=False, repr=False)

    @property
    def nodes_in_run(self) -> tuple[NodeConfig, ...]:
        """The enabled nodes, without those that --node excludes."""
        return tuple(node for node in self.nodes if node.is_enabled and self.request.is_worked_on(node.number))
