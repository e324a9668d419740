"""What a restore does inside a VM: ends its old k3s, blocks missing volumes, and loads the saved database."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import PurePosixPath
from typing import NamedTuple

from homelab.clients.ssh.files import PRIVATE, Sudo, Target, put_file, put_private_file
from homelab.clients.ssh.shell import Readable, Shell
from homelab.errors import Misunderstood, NodeFailed
from homelab.guest.login import MountedShell
from homelab.k3s_manager.cluster import k3s_config
from homelab.k3s_manager.cluster.server import PLACES, K3sServer, last_line
from homelab.k3s_manager.service import install
from homelab.k3s_manager.service.download import COPY_TIMEOUT_S, Releases
from homelab.k3s_manager.service.install import JoinOrder
from homelab.k3s_manager.service.stop import stopping
from homelab.report.redact import without_tokens

STEP_TIMEOUT_S = 120
RESET_TIMEOUT_S = 900
TIMED_OUT = 124
"""The exit code of timeout(1)."""
EMPTY_FILE = "regular empty file"
LOCK = "/run/homelab-restore.lock"
"""Held while k3s loads the snapshot, which goes on in the VM if homelab is killed."""
SERVED_CERTIFICATE = "server/tls/dynamic-cert.json"
"""A cache. After a first attempt it is signed by a CA that the snapshot has replaced, and k3s would wait without end
for its own port 6443: it removes the file only if it finds db/reset-flag, which is set aside with the database."""
NOT_RESTORED = re.compile(r"server|token(-file)?|cluster-(init|reset.*)|config|data-dir")
"""Settings of the saved server that say where it joined, and where its settings and its data were."""
RESET_DONE = "restart without --cluster-reset flag"
"""Newer releases end with exit code 0 after a failure of etcd too."""
FATAL = re.compile(r"^panic: |level=fatal|level=error.*Shutdown request")


class Database(NamedTuple):
    """An etcd snapshot, or the state.db of SQLite."""

    content: Readable
    sha256: str
    is_etcd: bool


def own_settings(saved: Mapping[str, object], data_folder: str, *, is_etcd: bool) -> k3s_config.Settings:
    """Those with which the saved server runs the cluster alone, with its data in this folder. Volumes do not move."""
    kept = {name: value for name, value in saved.items() if not NOT_RESTORED.fullmatch(name)}
    if data_folder != k3s_config.DATA_FOLDER:
        kept[k3s_config.DATA_DIR] = data_folder
    if data_folder != k3s_config.data_folder(saved):
        kept.setdefault(k3s_config.STORAGE_PATH, f"{k3s_config.data_folder(saved)}/storage")
    return {"cluster-init": True, **kept} if is_etcd else kept


def data_folder_in(shell: MountedShell, name: str) -> str:
    """Where k3s in this VM keeps its data. In a new VM that is the usual folder, which is on its data disk."""
    files = K3sServer(shell, shell.machine.host)
    unit = "".join(shell.run(["systemctl", "cat", one]).stdout for one in install.unit_states(shell, name))
    return k3s_config.data_folder(k3s_config.read_settings(unit, files.file, files.names_in, name))


def stop_k3s(shell: MountedShell, name: str) -> None:
    """Stop k3s and its pods, and keep them from starting with the VM. Raises NodeFailed if k3s runs on."""
    root = Sudo(shell)
    units = install.unit_states(shell, name)
    for unit in units:
        _do(shell, name, ["systemctl", "disable", "--now", unit])
    for words in stopping(units):
        root.run(words, timeout_s=STEP_TIMEOUT_S)
    _do(shell, name, ["sync", "-f", "/etc"])


def stop_server(shell: Shell, name: str) -> None:
    """Return when k3s has ended, so that the next answer is one of its next start. Pods go on. Raises NodeFailed."""
    _do(shell, name, ["systemctl", "stop", "k3s"])


def set_database_aside(shell: MountedShell, name: str, stamp: str, data_folder: str) -> str:
    """Rename the folder with a server's database and snapshots; returns the new path, empty if there was none.

    The token that decrypts them, and config.yaml, are copied into it.
    """
    root = Sudo(shell)
    folder = f"{data_folder}/server/db"
    if not _existing(shell, name, [folder]):
        return ""
    for path in (f"{data_folder}/server/token", install.CONFIG):
        root.run(["cp", "-p", path, f"{folder}/{posixpath.basename(path)}"])
    aside = f"{folder}.before-{stamp.replace(':', '-')}"
    _do(shell, name, ["mv", folder, aside])
    return aside


def block_missing(shell: Shell, name: str, paths: Collection[str]) -> tuple[str, ...]:
    """Put an empty file in place of each of these folders that is missing; returns all that are blocked so.

    The kubelet would make an empty folder, and start the pod on it. With a file there, the pod waits. Of folders
    within one another, the outermost is blocked.
    """
    found = _existing(shell, name, paths)
    lacking = {path for path in paths if found.get(path, EMPTY_FILE) == EMPTY_FILE}
    files = lacking | {path for path, kind in found.items() if kind.startswith("regular")}
    blocked = sorted(path for path in lacking if files.isdisjoint(map(str, PurePosixPath(path).parents)))
    if missing := [path for path in blocked if path not in found]:
        _do(shell, name, ["mkdir", "-p", *sorted(set(map(posixpath.dirname, missing)))], ["touch", *missing])
    if blocked:
        _do(shell, name, ["sync", *blocked])
    return tuple(blocked)


def load_database(shell: MountedShell, order: JoinOrder, releases: Releases, database: Database, stamp: str) -> None:
    """Install k3s as the only server of the saved cluster, without starting it. Can be repeated. Raises HomelabError.

    Source: k3s' documentation, "Restoring Snapshots" and "Backup and Restore with SQLite".
    """
    root = Sudo(shell)
    name = order.name
    data_folder = k3s_config.data_folder(order.shared_flags)
    _do(shell, name, ["flock", LOCK, "true"], timeout_s=RESET_TIMEOUT_S + STEP_TIMEOUT_S)
    for unit in install.unit_states(shell, name).keys() - {order.unit}:
        install.remove_service(shell, unit)
    install.put_k3s(shell, order, releases)
    stop_k3s(shell, name)  # the install script has enabled it
    set_database_aside(shell, name, stamp, data_folder)
    put_private_file(root, f"{data_folder}/server/token", f"{order.token.reveal()}\n".encode())
    path = f"{data_folder}/server/{'homelab-restore.snapshot' if database.is_etcd else 'db/state.db'}"
    put_file(root, Target(path, database.sha256, PRIVATE, COPY_TIMEOUT_S), database.content)
    if database.is_etcd:
        releases.progress(f"{name}: k3s loads the snapshot")
        _do(shell, name, ["rm", "-f", f"{data_folder}/{SERVED_CERTIFICATE}"])
        _reset_etcd(shell, order, path)
        root.run(["rm", "-f", path])


def _reset_etcd(shell: MountedShell, order: JoinOrder, snapshot: str) -> None:
    """Make etcd a cluster of one with the snapshot's data. With S3 in its settings, k3s would look for it there."""
    reset = [*PLACES.split(), "k3s", "server", "--cluster-reset", f"--cluster-reset-restore-path={snapshot}"]
    reset += ["--etcd-s3=false"] if order.shared_flags.get("etcd-s3") else []
    limited = ["flock", LOCK, "timeout", str(RESET_TIMEOUT_S), *reset]
    result = Sudo(shell).run(limited, timeout_s=RESET_TIMEOUT_S + STEP_TIMEOUT_S)
    said = without_tokens(install.without_stacks(result.stdout + result.stderr))
    if result.exit_code == 0 and RESET_DONE in said:
        return
    why = next(filter(FATAL.search, said.splitlines()), last_line(said))[-400:]
    if result.exit_code == TIMED_OUT:
        why = f"it has not ended within {RESET_TIMEOUT_S // 60} minutes; its last words: {why}"
    cure = "the same command again, or with an older backup"
    raise NodeFailed(f"{order.name}: k3s cannot load the snapshot", why, cure)


def _existing(shell: Shell, name: str, paths: Collection[str]) -> dict[str, str]:
    """What is at those of the paths that exist, in the words of `stat`. Raises Misunderstood if that is unknown."""
    if not paths:
        return {}
    listed = Sudo(shell).run(["stat", "-c", "%F:%n", *paths])
    found = {path: kind for kind, _, path in (line.partition(":") for line in listed.stdout.splitlines())}
    if sum(path not in found for path in paths) != len(re.findall("No such file|Not a directory", listed.stderr)):
        raise Misunderstood(
            f"{name}: its folders cannot be examined", last_line(listed.stderr), "the same command again"
        )
    return found


def _do(shell: Shell, name: str, *commands: Sequence[str], timeout_s: float = STEP_TIMEOUT_S) -> None:
    """Run commands as root, one after the other. Raises NodeFailed at the first that fails."""
    for words in commands:
        result = Sudo(shell).run(words, timeout_s=timeout_s)
        if result.exit_code:
            cure = f"look at it: {shell.login}; then the same command again"
            raise NodeFailed(f"{name}: {' '.join(words[:2])} failed", last_line(result.stderr), cure)
