"""The files of k3s on a machine, such as its node password, datastore, tokens and known servers, and its log format."""

from __future__ import annotations

import json
import secrets
from dataclasses import dataclass
from typing import TYPE_CHECKING

from pvelab.guest.timestamps import timestamp
from pvelab.k3s.data import Saved, key_of, read_sqlite, sqlite_file
from pvelab.k3s.release import IMAGES, release_files
from pvelab.network.certs import certificate_ending_at
from pvelab.shell.contents import Memory

if TYPE_CHECKING:
    from pvelab.k3s.cluster import Cluster
    from pvelab.shell.files import FileSystem

_ARCHIVES = (".tar", ".tar.gz", ".tar.lz4", ".tar.zst", ".tgz", ".tbz", ".tzst")
NODE_PASSWORD = "/etc/rancher/node/password"
_ETCD, _SQLITE = "etcd/member/snap/db", "state.db"
KUBECONFIG = "/etc/rancher/k3s/k3s.yaml"
CERTIFICATE_S = 365 * 86_400.0
"""The lifetime of k3s certificates, except for the CAs."""


class Fatal(Exception):
    """An error that k3s logs before it exits with 1."""


def log_line(now: float, level: str, message: str) -> str:
    """A message of k3s for the journal, in logrus's text format."""
    escaped = message.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n")
    return f'time="{timestamp(now)}" level={level} msg="{escaped}"'


def _data(cluster: Cluster) -> bytes:
    version, tokens = cluster.store.version, cluster.tokens
    if not cluster.has_etcd:
        return sqlite_file(Saved(tokens.ca_hash, version, key_of(tokens.server_token)))
    return f"pvelab stand-in for a datastore with all objects up to version {version}\n".encode()


@dataclass(frozen=True, slots=True)
class K3sFiles:
    """Access to the files of one k3s installation. Everything is read from the disk."""

    files: FileSystem
    data_dir: str

    @property
    def has_datastore(self) -> bool:
        """Has this disk the data of an etcd member, or an SQLite database?"""
        return bool(self._datastore)

    @property
    def _datastore(self) -> str:
        paths = (f"{self.data_dir}/server/db/{path}" for path in (_ETCD, _SQLITE))
        return next(filter(self.files.is_file, paths), "")

    @property
    def data_version(self) -> int:
        """The version of the cluster's objects up to which this disk has them; 0 without a datastore."""
        if saved := self.in_sqlite:
            return saved.version
        return int(self.files.read(self._datastore).split()[-1]) if self._datastore else 0

    @property
    def in_sqlite(self) -> Saved | None:
        """What the datastore holds, if it is SQLite. Raises Damaged."""
        return read_sqlite(self.files.read(self._datastore)) if self._datastore.endswith(_SQLITE) else None

    @property
    def token_file(self) -> str:
        """Where a server keeps its token."""
        return f"{self.data_dir}/server/token"

    @property
    def token(self) -> str:
        """The token on a server's disk, empty if there is none."""
        return self.files.read(self.token_file).decode().strip() if self.files.is_file(self.token_file) else ""

    def write_data(self, cluster: Cluster) -> None:
        """Write the cluster's new version to the datastore on this disk."""
        if path := self._datastore:
            self.files.keep(self.files.entry(path), Memory(_data(cluster)))

    @property
    def has_certificate(self) -> bool:
        """Did this node join before, so that it can prove who it is without a token?"""
        return self.files.is_file(f"{self.data_dir}/agent/client-kubelet.crt")

    def has_valid_certificate(self, now: float) -> bool:
        """Return whether the node has a certificate that has not expired since its last start."""
        words = self.files.read(f"{self.data_dir}/agent/client-kubelet.crt").split() if self.has_certificate else []
        return bool(words) and words[-1].isdigit() and now <= int(words[-1])

    @property
    def server_ca(self) -> bytes:
        """The CA on a server's disk, empty if there is none."""
        path = f"{self.data_dir}/server/tls/server-ca.crt"
        return self.files.read(path) if self.files.is_file(path) else b""

    @property
    def known_servers(self) -> list[str]:
        """The servers that the agent's load balancer remembers, as URLs."""
        path = f"{self.data_dir}/agent/etc/k3s-agent-load-balancer.json"
        if not self.files.is_file(path):
            return []
        found: list[str] = [f"https://{address}" for address in json.loads(self.files.read(path))["ServerAddresses"]]
        return found

    def image_archives(self, version: str) -> list[tuple[str, bool]]:
        """List the image archives, and whether each can be imported. Only that of the same release can."""
        folder = f"{self.data_dir}/agent/images"
        names = self.files.names(folder) if self.files.is_folder(folder) else []
        archives = [f"{folder}/{name}" for name in names if name.endswith(_ARCHIVES)]
        return [(path, self.files.read(path) == release_files(version)[IMAGES]) for path in archives]

    def node_password(self) -> str:
        """The node's password, made when first asked for."""
        if not self.files.is_file(NODE_PASSWORD):
            self.files.provide(NODE_PASSWORD, f"{secrets.token_hex(16)}\n".encode(), mode=0o600)
        return self.files.read(NODE_PASSWORD).decode().strip()

    def member_name(self, node_name: str) -> str:
        """The name of this disk's etcd member, made when first asked for."""
        path = f"{self.data_dir}/server/db/etcd/name"
        if not self.files.is_file(path):
            self.files.provide(path, f"{node_name}-{secrets.token_hex(4)}".encode(), mode=0o600)
        return self.files.read(path).decode()

    @property
    def reset_flag(self) -> str:
        """The file that keeps etcd from being reset twice in a row."""
        return f"{self.data_dir}/server/db/reset-flag"

    def note_reset(self, node_name: str) -> str:
        """Record an etcd reset on this disk, and return the member's new name."""
        self.files.provide(self.reset_flag, mode=0o600)
        if self.files.is_file(name := f"{self.data_dir}/server/db/etcd/name"):
            self.files.remove(name)
        return self.member_name(node_name)

    @property
    def foreign_certificate(self) -> str:
        """The certificate for port 6443. It is written only if k3s signs it with a CA that a snapshot then replaces."""
        return f"{self.data_dir}/server/tls/dynamic-cert.json"

    def forget_reset(self) -> None:
        """k3s starts after a reset: etcd may be reset again, and port 6443 gets a new certificate."""
        if self.files.is_file(self.reset_flag):
            for path in filter(self.files.is_file, (self.reset_flag, self.foreign_certificate)):
                self.files.remove(path)

    @property
    def has_tombstone(self) -> bool:
        """Was the member on this disk taken out of etcd, and does it know that?"""
        return self.files.is_file(f"{self.data_dir}/server/db/etcd/tombstone")

    def leave_tombstone(self) -> None:
        """Note that the member on this disk was taken out of etcd."""
        self.files.provide(f"{self.data_dir}/server/db/etcd/tombstone", mode=0o600)

    def set_etcd_aside(self, now: float) -> str:
        """Move etcd's data away, so that this machine becomes a new member; returns where they are."""
        etcd, second = f"{self.data_dir}/server/db/etcd", int(now)
        while self.files.exists(f"{etcd}-old-{second}"):  # a genuine k3s takes more than a second to come here
            second += 1
        self.files.rename(etcd, f"{etcd}-old-{second}")
        return f"{etcd}-old-{second}"

    def keep_server(self, cluster: Cluster) -> None:
        """Write what a server has once it belongs to a cluster."""
        server = f"{self.data_dir}/server"
        tokens = cluster.tokens
        if datastore := {"etcd": _ETCD, "sqlite": _SQLITE}.get(cluster.datastore):
            self.files.provide(f"{server}/db/{datastore}", _data(cluster), mode=0o600)
        self.files.provide(f"{server}/tls/server-ca.crt", cluster.ca_pem, mode=0o644)
        self.files.provide(f"{server}/token", f"{tokens.server_token}\n".encode(), mode=0o600)
        self._link(f"{server}/node-token", f"{server}/token")
        if tokens.agent_password:
            self.files.provide(f"{server}/agent-token", f"{tokens.agent_token}\n".encode(), mode=0o600)
        else:
            self._link(f"{server}/agent-token", f"{server}/token")
        for folder in (server, f"{server}/db"):
            if self.files.is_folder(folder):
                self.files.change(folder, mode=0o700)

    def keep_kubeconfig(self, kubeconfig: bytes, mode: int) -> None:
        """Write the admin kubeconfig, as a server does at each start."""
        self.files.provide(KUBECONFIG, kubeconfig, mode=mode)

    def keep_admin_certificate(self, end: float) -> None:
        """Write the administrator's certificate, which ends with the server's other certificates."""
        self.files.provide(f"{self.data_dir}/server/tls/client-admin.crt", certificate_ending_at(end), mode=0o644)

    def keep_agent(self, cluster: Cluster) -> None:
        """Write what a node has once it got its configuration."""
        agent = f"{self.data_dir}/agent"
        end = cluster.timer.now() + CERTIFICATE_S
        certificate = certificate_ending_at(end) + f"valid until {end:.0f}\n".encode()
        self.files.provide(f"{agent}/client-kubelet.crt", certificate, mode=0o600)
        self.files.provide(f"{agent}/server-ca.crt", cluster.ca_pem, mode=0o644)
        addresses = [f"{address}:6443" for address in sorted(cluster.servers)]
        state = {"ServerURL": f"https://{addresses[0]}" if addresses else "", "ServerAddresses": addresses}
        self.files.provide(f"{agent}/etc/k3s-agent-load-balancer.json", json.dumps(state).encode(), mode=0o600)

    def _link(self, path: str, target: str) -> None:
        if not self.files.exists(path):
            self.files.make_link(path, target)
