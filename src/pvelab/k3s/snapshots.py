"""`k3s etcd-snapshot save|list|delete`. Source: k3s, pkg/cli/etcdsnapshot and pkg/etcd/snapshot.go."""

from __future__ import annotations

import hashlib
import json
import posixpath
from typing import TYPE_CHECKING

from pvelab.guest.timestamps import timestamp
from pvelab.k3s.data import Saved, key_of, snapshot_file
from pvelab.k3s.files import Fatal, log_line
from pvelab.k3s.settings import read_settings
from pvelab.kubernetes.kubectl import table
from pvelab.network.machines import read_options

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.k3s.cluster import Cluster
    from pvelab.kubernetes.kube_objects import Document
    from pvelab.network.machines import Process

VERBS = ("save", "list", "ls", "delete")
NO_S3 = "failed to initialize S3 client: dial tcp: lookup s3.example: no such host"
"""S3 is not emulated, so it is always unavailable."""
_OPTIONS = ("name=", "data-dir=", "etcd-s3=", "etcd-snapshot-compress=", "etcd-snapshot-dir=", "output=")
_SAVE_S = 1.0
"""At least; names of snapshots end in the second in which they were made."""


async def etcd_snapshot(guest: GuestMachine, process: Process, cluster: Cluster) -> None:
    """Raises Fatal, UsageError."""
    options, (_, verb, *names) = read_options(process, "o:", _OPTIONS)
    settings = read_settings(guest.files, guest.hostname, [], process.env)
    data_dir = options.get("--data-dir", settings.data_dir)
    if verb == "save":
        await _take_turn(guest, cluster)
    if not guest.files.is_file(f"{data_dir}/server/token"):
        raise Fatal(f"open {data_dir}/server/token: no such file or directory")
    if not cluster.has_etcd:
        raise Fatal("etcd datastore disabled")
    if options.get("--etcd-s3", "true" if settings.is_saved_to_s3 else "false") == "true":
        raise Fatal(f"see server log for details: Internal error occurred: {NO_S3}")
    folder = options.get("--etcd-snapshot-dir", settings.snapshot_folder) or f"{data_dir}/server/db/snapshots"
    if verb == "save":
        path = f"{folder}/{options.get('--name', 'on-demand')}-{guest.hostname}-{int(guest.clock.now())}"
        compress = options.get("--etcd-snapshot-compress", "true" if settings.is_saved_compressed else "false")
        _save(guest, process, cluster, path, is_compressed=compress == "true")
    elif verb == "delete":
        _delete(guest, process, folder, names)
    else:
        _list(guest, process, folder, options.get("-o") or options.get("--output", "table"))


async def _take_turn(guest: GuestMachine, cluster: Cluster) -> None:
    """Take the time of a snapshot. A server saves one at a time, and tells only its log why it refuses another."""
    now = guest.clock.now()
    if now < cluster.saving_until.get(guest.address, 0):
        error = f"etcd-snapshot error ID {int(now) % 99999:05d}"
        guest.journal.write("k3s.service", "k3s", log_line(now, "error", f"{error}: snapshot save already in progress"))
        raise Fatal(f"see server log for details: Internal error occurred: {error}")
    cluster.saving_until[guest.address] = now + _SAVE_S
    await guest.clock.sleep(_SAVE_S)


def _save(guest: GuestMachine, process: Process, cluster: Cluster, path: str, *, is_compressed: bool) -> None:
    now, tokens = guest.clock.now(), cluster.tokens
    if is_compressed:
        guest.files.provide(f"{path}.zip", b"PK\x03\x04 pvelab stand-in for an etcd snapshot\n", mode=0o600)
    else:
        release = cluster.servers[guest.address].version if guest.address in cluster.servers else ""
        addresses = tuple(member.address for member in cluster.etcd.members)
        saved = Saved(tokens.ca_hash, cluster.store.version, key_of(tokens.server_token), release, addresses)
        guest.files.provide(path, snapshot_file(saved), mode=0o600)
    process.print_error(log_line(now, "info", f"Saving etcd snapshot to {path}"))
    process.print(json.dumps({"level": "info", "msg": "saved", "path": path}, separators=(",", ":")))
    process.print_error(log_line(now, "info", "Reconciling etcd snapshot data in k3s-etcd-snapshots ConfigMap"))
    process.print_error(
        log_line(now, "info", "Reconciliation of snapshot data in k3s-etcd-snapshots ConfigMap complete")
    )


def _delete(guest: GuestMachine, process: Process, folder: str, names: list[str]) -> None:
    """Delete snapshots. A missing one is not an error."""
    if not names:
        raise Fatal("no snapshots given for removal")
    for name in names:
        is_there = guest.files.is_file(f"{folder}/{name}")
        if is_there:
            guest.files.remove(f"{folder}/{name}")
        level, outcome = ("info", "deleted") if is_there else ("warning", "not found")
        process.print_error(log_line(guest.clock.now(), level, f"Snapshot {name} {outcome}."))


def _list(guest: GuestMachine, process: Process, folder: str, form: str) -> None:
    """List the snapshots, oldest first."""
    paths = [f"{folder}/{name}" for name in guest.files.names(folder)] if guest.files.is_folder(folder) else []
    found = [_described(guest, path) for path in paths if guest.files.is_file(path)]
    found.sort(key=lambda one: one["status"]["creationTime"])
    if form == "json":
        process.print(json.dumps({"kind": "List", "apiVersion": "v1", "metadata": {}, "items": found or None}))
    elif form == "table":
        parts = [one["spec"] | one["status"] for one in found]
        rows = [(one["snapshotName"], one["location"], one["size"], one["creationTime"]) for one in parts]
        process.print(table([("Name", "Location", "Size", "Created"), *rows]))
    else:
        raise Fatal(f"invalid output format: {form}")


def _described(guest: GuestMachine, path: str) -> Document:
    name, location = posixpath.basename(path), f"file://{path}"
    size, made = guest.files.content(path).size_bytes, timestamp(guest.files.entry(path).modified)
    return {
        "kind": "ETCDSnapshotFile",
        "apiVersion": "k3s.cattle.io/v1",
        "metadata": {"name": f"local-{name}-{hashlib.sha256(location.encode()).hexdigest()[:6]}"},
        "spec": {"snapshotName": name, "nodeName": guest.hostname, "location": location},
        "status": {"size": str(size), "creationTime": made, "readyToUse": True},
    }
