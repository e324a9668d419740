"""The state folder of each Proxmox cluster, and the lock that lets one run at a time use it."""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import secrets
import shlex
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, NamedTuple

from homelab.errors import HomelabError, Locked
from homelab.runtime import private_files, safe_json

# --- the folder -------------------------------------------------------------------------------------------------------


CLUSTER_FILE = "cluster.json"
OWNER_FILE = "owner"
MACHINE_FILE = "machine"
MACHINE_ID = Path("/etc/machine-id")


class Cluster(NamedTuple):
    """A Proxmox cluster, as the configuration names it: its nodes (NODE_n) and addresses (NODE_HOST_n, PVE_IPS).

    `identity` is the fingerprint of the cluster's own CA; empty until it has been read.
    """

    nodes: frozenset[str]
    addresses: frozenset[str] = frozenset()
    identity: str = ""

    def may_be(self, other: Cluster) -> bool:
        """Could it be the same cluster, after nodes or addresses were added or removed?

        The addresses have to match too, since many clusters use the same node names.
        """
        has_matching_nodes = self.nodes <= other.nodes or other.nodes <= self.nodes
        return has_matching_nodes and (self.addresses == other.addresses or bool(self.addresses & other.addresses))

    def has_same_names(self, other: Cluster) -> bool:
        return (self.nodes, self.addresses) == (other.nodes, other.addresses)

    def merged_with(self, other: Cluster) -> Cluster:
        """With the nodes and addresses of both, so that the cluster is found by any of them."""
        identity = other.identity or self.identity
        return Cluster(self.nodes | other.nodes, self.addresses | other.addresses, identity)


def find_folder(root: Path, cluster: Cluster) -> Path:
    """The cluster's folder under `root` ($XDG_STATE_HOME/homelab); it need not exist yet.

    Picks the stored cluster that matches best by names and addresses. Raises HomelabError if `root` cannot be read.
    """
    candidates = [(stored, folder) for stored, folder in _stored_clusters(root) if cluster.may_be(stored)]
    if candidates:
        return max(candidates, key=lambda one: (one[0].has_same_names(cluster), len(one[0].nodes & cluster.nodes)))[1]
    return _new_folder(root, cluster)


def is_identified(folder: Path, cluster: Cluster) -> bool:
    """Do all these names belong to the folder's cluster, whose identity is known? Then it need not be read again."""
    stored = _read_cluster(folder)
    return stored is not None and stored.identity != "" and stored.merged_with(cluster) == stored


def folder_by_identity(root: Path, found: Path, cluster: Cluster) -> Path:
    """The folder of the cluster with this identity; `found` is the one that `find_folder` returned.

    It differs from `found` if the cluster's addresses have changed, or if `found` belongs to another cluster with the
    same names; the folder is a new one then.
    """
    identities = {folder: stored.identity for stored, folder in _stored_clusters(root)}
    if not cluster.identity or identities.get(found, "") == cluster.identity:
        return found
    own = next((folder for folder, identity in identities.items() if identity == cluster.identity), None)
    if own is not None:
        return own
    return _new_folder(root, cluster) if identities.get(found) else found


def make_folder(folder: Path) -> None:
    """Create the folder, readable by its owner only. Raises HomelabError if that fails.

    If the folder was copied from another machine, which may still run, it gets an owner of its own.
    """
    try:
        private_files.make_folder(folder)
        machine = _machine()
        earlier = _line_of(folder / MACHINE_FILE)
        is_copy = machine != earlier and "" not in (machine, earlier)
        if is_copy or not owner(folder):
            replace_file(folder / OWNER_FILE, f"{os.uname().nodename or 'somewhere'}-{secrets.token_hex(4)}")
        if machine not in ("", earlier):
            replace_file(folder / MACHINE_FILE, machine)
    except OSError as error:
        raise unusable(folder, error) from error


def note_cluster(folder: Path, cluster: Cluster) -> None:
    """Store the cluster's names and identity in its folder, in addition to earlier names. Raises HomelabError."""
    stored = _read_cluster(folder)
    merged = stored.merged_with(cluster) if stored else cluster
    if merged == stored:
        return
    fields = {"nodes": sorted(merged.nodes), "addresses": sorted(merged.addresses), "identity": merged.identity}
    replace_file(folder / CLUSTER_FILE, json.dumps(fields))


def _stored_clusters(root: Path) -> list[tuple[Cluster, Path]]:
    """All clusters that have a folder, sorted by folder name."""
    try:
        folders = sorted(root.iterdir()) if root.is_dir() else []
    except OSError as error:
        raise unusable(root, error) from error
    return [(found, folder) for folder in folders if (found := _read_cluster(folder))]


def _new_folder(root: Path, cluster: Cluster) -> Path:
    words = [*sorted(cluster.nodes), "", *sorted(cluster.addresses), *filter(None, [cluster.identity])]
    return root / hashlib.sha256("\n".join(words).encode()).hexdigest()[:16]


def owner(folder: Path) -> str:
    """The name by which runs with this folder mark VMs and locks in Proxmox; empty if the folder is new."""
    return _line_of(folder / OWNER_FILE)


def _machine() -> str:
    """Identifies this machine without showing its machine-id; empty where it has none, as on macOS."""
    machine_id = _line_of(MACHINE_ID)
    return hashlib.sha256(f"homelab {machine_id}".encode()).hexdigest()[:16] if machine_id else ""


def _line_of(path: Path) -> str:
    """Empty if there is no such file. Raises HomelabError if it cannot be read."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise unusable(path.parent, error) from error


def replace_file(path: Path, text: str) -> None:
    """Write the file atomically, also in case of a power failure, readable by its owner only. Raises HomelabError."""
    try:
        private_files.make_folder(path.parent)
        private_files.write_whole(path, f"{text}\n")
    except OSError as error:
        raise unusable(path.parent, error) from error


def _read_cluster(folder: Path) -> Cluster | None:
    """None if the folder has no cluster file, or one that cannot be parsed."""
    try:
        known: Any = safe_json.read((folder / CLUSTER_FILE).read_text(encoding="utf-8"))
        nodes = frozenset(map(str, known["nodes"]))
        addresses = frozenset(map(str, known["addresses"]))
        return Cluster(nodes, addresses, str(known.get("identity", "")))
    except (OSError, ValueError, KeyError, TypeError):
        return None


def unusable(folder: Path, error: OSError) -> HomelabError:
    """The error for an OSError while using the state folder."""
    return HomelabError(
        "the state directory cannot be used",
        f"{error.filename or folder}: {error.strerror}",
        f"free space there, or make it yours: sudo chown -R $(id -un) {shlex.quote(str(folder))}; XDG_STATE_HOME can "
        "name another one, but what earlier runs stored is not known there",
    )


# --- the lock ---------------------------------------------------------------------------------------------------------


def holder(folder: Path) -> str:
    """Who holds the lock of this state folder; empty if nobody does, or if that cannot be told."""
    with suppress(OSError), (folder / "lock").open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read().decode(errors="replace")
    return ""


@contextmanager
def locked(folder: Path, now: float) -> Iterator[None]:
    """Hold the lock of this state folder; the lock file tells others who does. `now` is the Unix time.

    Raises Locked at once if another process holds it, HomelabError if the lock file cannot be opened.
    """
    path = folder / "lock"
    try:
        file = open(path, "a+b", buffering=0, opener=private_files.opener)  # noqa: SIM115
    except OSError as error:
        raise unusable(folder, error) from error
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            raise Locked(
                "another run is going on",
                file.read().decode(errors="replace") or f"it holds {path}",
                "wait until it has ended; if it hangs, end that process, and run again: the lock goes with it",
            ) from None
        except OSError as error:
            raise unusable(folder, error) from error
        since = datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
        with suppress(OSError):
            file.truncate(0)
            file.write(
                f"{Path(sys.argv[0]).name}, process {os.getpid()} on {os.uname().nodename}, since {since}".encode()
            )
        yield
