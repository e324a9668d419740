"""Has a k3s server save its database, etcd or SQLite, and copies that to this machine."""

from __future__ import annotations

import hashlib
from contextlib import suppress

from homelab.clients.ssh.files import Sudo, sha256_of
from homelab.clients.ssh.shell import Shell, Sink
from homelab.errors import HomelabError, NodeFailed
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import K3S, K3sServer, last_line

SAVE_TIMEOUT_S = 180
COPY_TIMEOUT_S = 600
KEPT = "homelab"
"""Begins the names of snapshots that stay on the server."""
TEMPORARY = "backup-by-homelab"
"""Begins the names of those that are deleted there once they are copied."""
SAVE_BY_HAND = (
    f"on that server: sudo k3s etcd-snapshot save --name {KEPT} (with --data-dir, if k3s has another one); is its disk "
    "full? then run again"
)
COPY_SQLITE = (
    'import sqlite3,sys; s=sqlite3.connect(f"file:{sys.argv[1]}?mode=ro",uri=True); c=sqlite3.connect(sys.argv[2]); '
    's.backup(c); print(c.execute("pragma quick_check").fetchone()[0]); c.close()'
)
"""A consistent copy while k3s writes. Ubuntu has Python, but not the program sqlite3."""

# --- etcd -------------------------------------------------------------------------------------------------------------


def save_etcd(server: K3sServer, settings: k3s_config.Settings, name: str = KEPT) -> str:
    """Save a snapshot on the server's disk. Returns the command's output if that failed, else an empty text."""
    words = [*K3S, "etcd-snapshot", "save", "--name", name, *_options(settings)]
    result = server.attempt(words, timeout_s=SAVE_TIMEOUT_S)
    return "" if result.exit_code == 0 else result.stdout + result.stderr or "no message"


def _options(settings: k3s_config.Settings) -> list[str]:
    """The command reads config.yaml, but in earlier releases neither the flags in the unit nor its environment.

    Where snapshots go to S3 too, it would fail whenever that does not answer. Several releases cannot restore
    compressed snapshots (k3s issue 14526).
    """
    places = [
        f"--{name}={settings[name]}" for name in (k3s_config.DATA_DIR, k3s_config.SNAPSHOT_DIR) if settings.get(name)
    ]
    return places + [f"--{name}=false" for name in ("etcd-s3", "etcd-snapshot-compress") if settings.get(name)]


def fetch_etcd(shell: Shell, settings: k3s_config.Settings, write: Sink, name: str) -> None:
    """Save a new snapshot and copy it. `name` is KEPT or TEMPORARY. Raises HomelabError."""
    server = K3sServer(shell, shell.machine.host)
    what = "etcd cannot be saved"
    folder = str(settings.get(k3s_config.SNAPSHOT_DIR) or f"{k3s_config.data_folder(settings)}/server/db/snapshots")

    def own() -> list[str]:
        return [one for one in server.names_in(folder) if one.startswith(f"{name}-")]

    older = own()
    try:
        if failure := save_etcd(server, settings, name):
            raise NodeFailed(what, f"{server.where}: {last_line(failure)}", SAVE_BY_HAND)
        if not (saved := [one for one in own() if one not in older]):
            raise NodeFailed(what, f"{server.where}: no new snapshot in {folder}", SAVE_BY_HAND)
        _fetch(shell, f"{folder}/{saved[0]}", write)
    finally:
        with suppress(HomelabError):  # the next backup deletes what is left
            if name == TEMPORARY and (left := own()):
                server.attempt([*K3S, "etcd-snapshot", "delete", *_options(settings), *left], timeout_s=SAVE_TIMEOUT_S)


# --- SQLite -----------------------------------------------------------------------------------------------------------


def fetch_sqlite(shell: Shell, settings: k3s_config.Settings, write: Sink) -> None:
    """Copy state.db of a running k3s. Raises HomelabError."""
    server = K3sServer(shell, shell.machine.host)
    folder = f"{k3s_config.data_folder(settings)}/server"
    copy = f"{folder}/{TEMPORARY}.db"
    remove = ["sudo", "-n", "rm", "-f", *(f"{copy}{end}" for end in ("", "-wal", "-shm", "-journal"))]
    server.run(remove)
    try:
        words = ["sudo", "-n", "python3", "-c", COPY_SQLITE, f"{folder}/db/state.db", copy]
        result = server.attempt(words, timeout_s=COPY_TIMEOUT_S)
        if result.exit_code or result.stdout.strip() != "ok":
            raise NodeFailed(
                "the SQLite database of k3s cannot be saved",
                f"{server.where}: {last_line(result.stderr or result.stdout)}",
                f"it needs python3 there, and room for a copy: {shell.login} 'python3 -V; sudo df -h {folder}'",
            )
        _fetch(shell, copy, write)
    finally:
        with suppress(HomelabError):
            server.attempt(remove)


# --- copying ----------------------------------------------------------------------------------------------------------


def _fetch(shell: Shell, path: str, write: Sink) -> None:
    """Raises NodeFailed if the file does not arrive whole."""
    what = f"{shell.where}: {path} cannot be copied to this machine"
    digest = hashlib.sha256()

    def take(chunk: bytes) -> None:
        digest.update(chunk)
        try:
            write(chunk)
        except OSError as error:
            raise NodeFailed(what, str(error.strerror), "make room on this machine, then run again") from error

    shell.stream(["sudo", "-n", "cat", path], take, timeout_s=COPY_TIMEOUT_S)
    if digest.hexdigest() != sha256_of(Sudo(shell), path, COPY_TIMEOUT_S):
        raise NodeFailed(what, "it did not arrive whole", "run again")
