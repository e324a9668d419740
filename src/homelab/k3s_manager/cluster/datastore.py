"""Saves the datastore of a k3s server (etcd or SQLite) and downloads it to this machine."""

import hashlib
import re
from contextlib import suppress

from homelab.clients.ssh.files import SudoRunner, hash_remote_file
from homelab.clients.ssh.shell import OutputSink, Shell
from homelab.errors import Failed, Locked, NodeFailed, run_hint
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import K3S, K3sServer, last_line
from homelab.runtime.invocation import quote_for_ssh

SAVE_TIMEOUT_S = 180
COPY_TIMEOUT_S = 600
KEPT_PREFIX = "homelab"
"""Name prefix of snapshots that stay on the server."""
TEMPORARY_PREFIX = "backup-by-homelab"
"""Name prefix of snapshots that are deleted from the server after the download."""
MANUAL_SNAPSHOT_CURE = run_hint(
    "Check whether the server's disk is full, then try again. To reproduce the error, run this on the server (add "
    "--data-dir if k3s uses a custom one):",
    f"sudo k3s etcd-snapshot save --name {KEPT_PREFIX}",
)
ERROR_ID = re.compile(r"etcd-snapshot error ID \d+")
"""All that k3s tells its client about a failure. The server's log has the cause after the same words."""
IN_PROGRESS = "snapshot save already in progress"
COPY_SQLITE = (
    'import sqlite3,sys; s=sqlite3.connect(f"file:{sys.argv[1]}?mode=ro",uri=True); c=sqlite3.connect(sys.argv[2]); '
    's.backup(c); print(c.execute("pragma quick_check").fetchone()[0]); c.close()'
)
"""Takes a consistent copy while k3s is writing. It uses Python because Ubuntu does not ship the sqlite3 program."""

# --- etcd -------------------------------------------------------------------------------------------------------------


class SnapshotInProgress(Locked):
    """The server is taking a snapshot for another backup, or on its own schedule."""


def save_etcd(server: K3sServer, settings: k3s_config.K3sSettings, name: str = KEPT_PREFIX) -> str:
    """Save a snapshot on the server's disk. Return a text that ends with the cause if it failed, otherwise ""."""
    argv = [*K3S, "etcd-snapshot", "save", "--name", name, *_snapshot_flags(settings)]
    result = server.run_unchecked(argv, timeout_s=SAVE_TIMEOUT_S)
    if result.exit_code == 0:
        return ""

    output = result.stdout + result.stderr or "no message"
    if error_id := ERROR_ID.search(output):
        search = ["journalctl", "-u", "k3s", "--grep", f"{error_id[0]}: ", "-n", "1", "--reverse", "--no-pager"]
        logged = server.run_unchecked(["sudo", "-n", *search, "-o", "cat"])
        return logged.stdout if error_id[0] in logged.stdout else output
    return output


def _snapshot_flags(settings: k3s_config.K3sSettings) -> list[str]:
    """Return the flags for `k3s etcd-snapshot`.

    The command reads config.yaml, but in earlier releases it ignores the unit's flags and environment. S3 is turned off
    because the command would fail whenever S3 is unavailable. Compression is turned off because several releases cannot
    restore compressed snapshots (k3s issue 14526).
    """
    directory_flags = [
        f"--{name}={settings[name]}" for name in (k3s_config.DATA_DIR, k3s_config.SNAPSHOT_DIR) if settings.get(name)
    ]
    return directory_flags + [f"--{name}=false" for name in ("etcd-s3", "etcd-snapshot-compress") if settings.get(name)]


def fetch_etcd(shell: Shell, settings: k3s_config.K3sSettings, write: OutputSink) -> None:
    """Save a new snapshot, download it, and delete it from the server. Raises Failed."""
    server = K3sServer.on(shell)
    what = "cannot take an etcd snapshot"
    snapshot_dir = str(
        settings.get(k3s_config.SNAPSHOT_DIR) or f"{k3s_config.data_dir_of(settings)}/server/db/snapshots"
    )

    def list_snapshots() -> list[str]:
        return [name for name in server.list_directory(snapshot_dir) if name.startswith(f"{TEMPORARY_PREFIX}-")]

    existing = list_snapshots()
    is_busy = False
    try:
        if failure := save_etcd(server, settings, TEMPORARY_PREFIX):
            if is_busy := IN_PROGRESS in failure:
                why = f"another snapshot is in progress on {server.where}"
                raise SnapshotInProgress(what, why, "Try again when it has finished.")
            raise NodeFailed(what, f"{server.where}: {last_line(failure)}", MANUAL_SNAPSHOT_CURE)
        if not (saved := [file_name for file_name in list_snapshots() if file_name not in existing]):
            raise NodeFailed(what, f"{server.where} has no new snapshot in {snapshot_dir}", MANUAL_SNAPSHOT_CURE)
        download(shell, f"{snapshot_dir}/{saved[0]}", write)
    finally:
        with suppress(Failed):  # the next backup deletes what is left
            # While the server is busy, a snapshot may belong to another backup that has yet to download it.
            if not is_busy and (leftovers := list_snapshots()):
                server.run_unchecked(
                    [*K3S, "etcd-snapshot", "delete", *_snapshot_flags(settings), *leftovers], timeout_s=SAVE_TIMEOUT_S
                )


# --- SQLite -----------------------------------------------------------------------------------------------------------


def fetch_sqlite(shell: Shell, settings: k3s_config.K3sSettings, write: OutputSink) -> None:
    """Download a copy of state.db while k3s is running. Raises Failed."""
    server = K3sServer.on(shell)
    server_dir = f"{k3s_config.data_dir_of(settings)}/server"
    copy = f"{server_dir}/{TEMPORARY_PREFIX}.db"
    remove_copy = ["sudo", "-n", "rm", "-f", *(f"{copy}{suffix}" for suffix in ("", "-wal", "-shm", "-journal"))]

    server.run(remove_copy)
    try:
        argv = ["sudo", "-n", "python3", "-c", COPY_SQLITE, f"{server_dir}/db/state.db", copy]
        result = server.run_unchecked(argv, timeout_s=COPY_TIMEOUT_S)
        if result.exit_code or result.stdout.strip() != "ok":
            raise NodeFailed(
                "cannot copy the k3s SQLite database",
                f"{server.where}: {last_line(result.stderr or result.stdout)}",
                run_hint(
                    "The server needs python3 and enough free space for a copy. To check both, run:",
                    f"{shell.ssh_command} 'python3 -V; sudo df -h' {quote_for_ssh(server_dir)}",
                ),
            )
        download(shell, copy, write)
    finally:
        with suppress(Failed):
            server.run_unchecked(remove_copy)


# --- copying ----------------------------------------------------------------------------------------------------------


def download(shell: Shell, path: str, write: OutputSink) -> None:
    """Stream a file to `write` and verify its checksum. Raise NodeFailed if the download is incomplete."""
    what = f"cannot download {path} from {shell.where}"
    digest = hashlib.sha256()

    def on_chunk(chunk: bytes) -> None:
        digest.update(chunk)
        try:
            write(chunk)
        except OSError as error:
            raise NodeFailed(
                what, str(error.strerror), "Free some disk space on this machine, then try again."
            ) from error

    shell.stream(["sudo", "-n", "cat", path], on_chunk, timeout_s=COPY_TIMEOUT_S)
    if digest.hexdigest() != hash_remote_file(SudoRunner(shell), path, COPY_TIMEOUT_S):
        raise NodeFailed(what, "the checksum of the downloaded file does not match", "Try again.")
