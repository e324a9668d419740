"""The state directory of each Proxmox cluster, and the lock that limits it to one run at a time."""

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

from homelab.errors import HomelabError, Locked, join_hints, run_hint
from homelab.runtime import private_files, safe_json

# --- the directory ----------------------------------------------------------------------------------------------------


CLUSTER_FILE = "cluster.json"
ABANDONED_VMS_FILE = "abandoned-vms.json"
OWNER_FILE = "owner"
MACHINE_FILE = "machine"
MACHINE_ID = Path("/etc/machine-id")


class ProxmoxClusterId(NamedTuple):
    """A Proxmox cluster, identified by its configured nodes (NODE_n) and addresses (NODE_HOST_n, PVE_IPS)."""

    nodes: frozenset[str]
    addresses: frozenset[str] = frozenset()
    identity: str = ""
    """The fingerprint of the cluster's CA, or empty until it has been read."""

    def may_be_same_as(self, other: ProxmoxClusterId) -> bool:
        """Return whether this could be the same cluster after nodes or addresses were added or removed.

        The addresses have to match too, since many clusters use the same node names.
        """
        has_matching_nodes = self.nodes <= other.nodes or other.nodes <= self.nodes
        return has_matching_nodes and (self.addresses == other.addresses or bool(self.addresses & other.addresses))

    def has_same_names(self, other: ProxmoxClusterId) -> bool:
        return (self.nodes, self.addresses) == (other.nodes, other.addresses)

    def merged_with(self, other: ProxmoxClusterId) -> ProxmoxClusterId:
        """Return a cluster with the nodes and addresses of both, so that any of them finds it."""
        identity = other.identity or self.identity
        return ProxmoxClusterId(self.nodes | other.nodes, self.addresses | other.addresses, identity)


def find_state_dir(root: Path, cluster: ProxmoxClusterId) -> Path:
    """Return the cluster's directory under `root` ($XDG_STATE_HOME/homelab). The directory need not exist yet.

    The stored cluster whose names and addresses match best is chosen. Raises HomelabError if `root` cannot be read.
    """
    candidates = [(stored, state_dir) for stored, state_dir in _stored_clusters(root) if cluster.may_be_same_as(stored)]
    if not candidates:
        return _new_state_dir(root, cluster)

    def similarity(candidate: tuple[ProxmoxClusterId, Path]) -> tuple[bool, int]:
        stored, _ = candidate
        return stored.has_same_names(cluster), len(stored.nodes & cluster.nodes)

    _, best_dir = max(candidates, key=similarity)
    return best_dir


def is_identified(state_dir: Path, cluster: ProxmoxClusterId) -> bool:
    """Return whether the directory has the cluster's identity and all its names, so the identity need not be read."""
    stored = _read_cluster(state_dir)
    return stored is not None and stored.identity != "" and stored.merged_with(cluster) == stored


def find_state_dir_by_identity(root: Path, matched_dir: Path, cluster: ProxmoxClusterId) -> Path:
    """Return the directory of the cluster with this identity. `matched_dir` is the one that was found by name.

    The result differs from `matched_dir` if the cluster's addresses have changed. If `matched_dir` belongs to another
    cluster with the same names, the result is a new directory.
    """
    identities = {state_dir: stored.identity for stored, state_dir in _stored_clusters(root)}
    if not cluster.identity or identities.get(matched_dir, "") == cluster.identity:
        return matched_dir
    identified_dir = next(
        (state_dir for state_dir, identity in identities.items() if identity == cluster.identity), None
    )
    if identified_dir is not None:
        return identified_dir
    return _new_state_dir(root, cluster) if identities.get(matched_dir) else matched_dir


def create_state_dir(state_dir: Path) -> None:
    """Create the directory, readable only by its owner. Raises HomelabError if that fails.

    A directory that was copied from another machine gets a new owner ID, because that machine may still be in use.
    """
    try:
        private_files.create_directory(state_dir)
        machine = _hashed_machine_id()
        stored_machine = _read_line(state_dir / MACHINE_FILE)
        is_copy = machine != stored_machine and "" not in (machine, stored_machine)
        if is_copy or not read_owner_id(state_dir):
            replace_file(state_dir / OWNER_FILE, f"{os.uname().nodename or 'somewhere'}-{secrets.token_hex(4)}")
        if machine not in ("", stored_machine):
            replace_file(state_dir / MACHINE_FILE, machine)
    except OSError as error:
        raise state_dir_error(state_dir, error) from error


def record_cluster(state_dir: Path, cluster: ProxmoxClusterId) -> None:
    """Store the cluster's names and identity in its directory, keeping earlier names. Raises HomelabError."""
    stored = _read_cluster(state_dir)
    merged = stored.merged_with(cluster) if stored else cluster
    if merged == stored:
        return
    fields = {"nodes": sorted(merged.nodes), "addresses": sorted(merged.addresses), "identity": merged.identity}
    replace_file(state_dir / CLUSTER_FILE, json.dumps(fields))


def _stored_clusters(root: Path) -> list[tuple[ProxmoxClusterId, Path]]:
    """Return each stored cluster with its directory, sorted by directory name."""
    try:
        state_dirs = sorted(root.iterdir()) if root.is_dir() else []
    except OSError as error:
        raise state_dir_error(root, error) from error
    return [(cluster, state_dir) for state_dir in state_dirs if (cluster := _read_cluster(state_dir))]


def _new_state_dir(root: Path, cluster: ProxmoxClusterId) -> Path:
    parts = [*sorted(cluster.nodes), "", *sorted(cluster.addresses), *filter(None, [cluster.identity])]
    return root / hashlib.sha256("\n".join(parts).encode()).hexdigest()[:16]


def has_abandoned_vms(state_dir: Path) -> bool:
    return os.path.lexists(state_dir / ABANDONED_VMS_FILE)


def read_owner_id(state_dir: Path) -> str:
    """Return the ID with which runs that use this directory mark VMs and locks in Proxmox. It is empty at first."""
    return _read_line(state_dir / OWNER_FILE)


def _hashed_machine_id() -> str:
    """Return an ID for this machine that does not reveal its machine-id. It is empty if there is none, as on macOS."""
    machine_id = _read_line(MACHINE_ID)
    return hashlib.sha256(f"homelab {machine_id}".encode()).hexdigest()[:16] if machine_id else ""


def _read_line(path: Path) -> str:
    """Return the file's stripped text, or an empty string if it is missing. Raises HomelabError if it is unreadable."""
    try:
        return path.read_text(encoding="utf-8", errors="replace").strip()
    except FileNotFoundError:
        return ""
    except OSError as error:
        raise state_dir_error(path.parent, error) from error


def replace_file(path: Path, text: str) -> None:
    """Write a private file atomically, even across a power failure. Raises HomelabError."""
    try:
        private_files.create_directory(path.parent)
        private_files.write_atomically(path, f"{text}\n")
    except OSError as error:
        raise state_dir_error(path.parent, error) from error


def _read_cluster(state_dir: Path) -> ProxmoxClusterId | None:
    """Return the directory's cluster, or None if its cluster file is missing or cannot be parsed."""
    try:
        document: Any = safe_json.read((state_dir / CLUSTER_FILE).read_text(encoding="utf-8"))
        nodes = frozenset(map(str, document["nodes"]))
        addresses = frozenset(map(str, document["addresses"]))
        return ProxmoxClusterId(nodes, addresses, str(document.get("identity", "")))
    except (OSError, ValueError, KeyError, TypeError):
        return None


def state_dir_error(state_dir: Path, error: OSError) -> HomelabError:
    """Return the error to raise for an OSError in the state directory."""
    return HomelabError(
        "the state directory cannot be used",
        f"{error.filename or state_dir}: {error.strerror}",
        join_hints(
            "If the disk is full, free up space.",
            run_hint(
                "If the directory belongs to another user, take ownership of it:",
                f"sudo chown -R $(id -un) {shlex.quote(str(state_dir))}",
            ),
            "To use another directory, set XDG_STATE_HOME. It will not contain the state of earlier runs.",
        ),
    )


# --- the lock ---------------------------------------------------------------------------------------------------------


SCHEDULED_MARK = " (scheduled)"
"""Ends the lock file of a scheduled run. Other versions read it, so it is a stored format."""


class StateDirLocked(Locked):
    """Another process on this machine holds the lock."""

    is_scheduled = False
    since = 0.0


def read_lock_holder(state_dir: Path) -> str:
    """Describe the process that holds the directory's lock.

    Return an empty string if there is none or it is unknown.
    """
    with suppress(OSError), (state_dir / "lock").open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read().decode(errors="replace")
    return ""


@contextmanager
def hold_lock(state_dir: Path, now: float, *, is_scheduled: bool = False) -> Iterator[None]:
    """Hold the directory's lock, and describe this process in the lock file. `now` is the Unix time.

    Raises StateDirLocked at once if another process holds the lock, and HomelabError if its file cannot be opened.
    """
    path = state_dir / "lock"
    try:
        file = open(path, "a+b", buffering=0, opener=private_files.opener)  # noqa: SIM115
    except OSError as error:
        raise state_dir_error(state_dir, error) from error
    with file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            file.seek(0)
            holder = file.read().decode(errors="replace")
            locked = StateDirLocked(
                "another run is in progress",
                holder or f"it holds {path}",
                join_hints(
                    "Wait for that run to finish.",
                    "If it is stuck, stop its process and try again. The lock is released when the process exits.",
                ),
            )
            locked.is_scheduled = holder.endswith(SCHEDULED_MARK)
            locked.since = os.fstat(file.fileno()).st_mtime
            raise locked from None
        except OSError as error:
            raise state_dir_error(state_dir, error) from error
        since = datetime.fromtimestamp(now, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")
        holder = f"{Path(sys.argv[0]).name}, process {os.getpid()} on {os.uname().nodename}, since {since}"
        with suppress(OSError):
            file.truncate(0)
            file.write(f"{holder}{SCHEDULED_MARK if is_scheduled else ''}".encode())
            os.utime(path, (now, now))
        yield
