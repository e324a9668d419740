"""The `k3s` program as a command: version, kubectl, tokens for agents, snapshots and the reset of etcd."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from pvelab.guest.k3s_cluster import PREPARING
from pvelab.guest.k3s_files import K3sFiles, log_line
from pvelab.guest.k3s_release import commit_of, release_of
from pvelab.guest.k3s_service import OTHER_TOKEN, unpack_for_command
from pvelab.guest.k3s_settings import CONFIG_FILE, DATA_FOLDER, Settings, SettingsProblem, read_settings
from pvelab.guest.k3s_tokens import ca_hash
from pvelab.guest.kube_table import short_age
from pvelab.guest.kubectl import kubectl, seconds, table
from pvelab.guest.timestamps import timestamp
from pvelab.machine import Misused, read_options

if TYPE_CHECKING:
    from pvelab.guest.k3s_cluster import Cluster
    from pvelab.guest.machine import GuestMachine
    from pvelab.machine import Process

_WORLD_READS_VERSION = (1, 27, 3)
"""The first release in which `k3s --version` does without the settings."""
_USAGES = "authentication,signing"
_GROUPS = "system:bootstrappers:k3s:default-node-token"
_TITLES = ("TOKEN", "TTL", "EXPIRES", "USAGES", "DESCRIPTION", "EXTRA GROUPS")
_LEAST_WIDTH = 10
_TOPICS = (["token", "create"], ["token", "list"], ["token", "delete"], ["etcd-snapshot", "save"])
_NO_TOPIC = 3
SNAPSHOT = b"pvelab stand-in for an etcd snapshot\n"
_SAVE_S = 1.0
"""At least; names of snapshots end in the second in which they were made."""
_RESET = "--cluster-reset"
_RESET_S = 20.0
_NOT_ROOT = "server must run as root, or with --rootless and/or --disable-agent"
_HAS_SERVER = "cannot perform cluster-reset while server URL is set - remove server from configuration before resetting"
_RUNS = f"{PREPARING}init cluster datastore and https: listen tcp :6443: bind: address already in use"
_WAS_RESET = (
    f"{PREPARING}start managed database: Managed etcd cluster membership was previously reset, please remove the "
    "cluster-reset flag and start k3s normally. If you need to perform another cluster reset, you must first manually "
    "delete the {} file"
)
_DONE = (
    "Managed etcd cluster membership has been reset, restart without --cluster-reset flag now. Backup and delete "
    "${datadir}/server/db on each peer etcd server and rejoin the nodes"
)
_NO_S3 = (
    "see server log for details: Internal error occurred: failed to initialize S3 client: "
    "dial tcp: lookup s3.example: no such host"
)
"""There is no S3 in the lab, so that it is always off."""


class Fatal(Exception):
    """What k3s logs before it ends with 1."""


async def k3s(guest: GuestMachine, process: Process) -> int:
    """`k3s ...`."""
    words = process.argv[1:]
    if words[:1] == ["--version"]:
        return _show_version(guest, process)
    unpack_for_command(guest, process)
    if words[:1] == ["kubectl"]:
        process.argv = words
        return await kubectl(guest, process)
    if words[:1] != ["server"] and words[:2] not in _TOPICS:
        process.complain(f"No help topic for '{' '.join(words[:2])}'")
        return _NO_TOPIC
    try:
        if words[0] == "server":
            await _reset_etcd(guest, process)
        elif words[0] == "token":
            _token(guest, process, _own_cluster(guest, process))
        else:
            cluster = _own_cluster(guest, process)
            await guest.clock.sleep(_SAVE_S)
            _save_snapshot(guest, process, cluster)
    except Fatal as problem:
        process.complain(log_line(guest.clock.now(), "fatal", str(problem)))
        return 1
    return 0


def _show_version(guest: GuestMachine, process: Process) -> int:
    """Releases before v1.27.3 read their settings first, and end where they may not."""
    version = guest.k3s_version(guest.k3s_binary("k3s")) or ""
    if release_of(version) < _WORLD_READS_VERSION and guest.files.is_file(CONFIG_FILE):
        try:
            guest.files.read(CONFIG_FILE, process.user)
        except PermissionError:
            text = f"open {CONFIG_FILE}: permission denied"
            process.complain(log_line(guest.clock.now(), "fatal", text))
            return 1
    process.print(f"k3s version {version} ({commit_of(version)})\ngo version go1.24.6")
    return 0


def _own_cluster(guest: GuestMachine, process: Process) -> Cluster:
    """The cluster that this machine serves, if the caller may and it answers. Raises Fatal."""
    endpoint = guest.surroundings.clusters.endpoints.get(guest.address)
    if process.user != "root":
        raise Fatal(f"open {DATA_FOLDER}/server/token: permission denied")
    if endpoint is None or not endpoint.is_available:
        raise Fatal('Get "https://127.0.0.1:6443/": dial tcp 127.0.0.1:6443: connect: connection refused')
    return endpoint.cluster


def _token(guest: GuestMachine, process: Process, cluster: Cluster) -> None:
    options, (_, verb, *names) = read_options(process, long=("ttl=", "description="))
    tokens, now = cluster.tokens, guest.clock.now()
    tokens.tidy(now)
    if verb == "create":
        made = tokens.create(seconds(options.get("--ttl", "24h")), options.get("--description", ""), now)
        process.print(tokens.full(f"{made.id}.{made.secret}"))
    elif verb == "list":
        rows = [_TITLES]
        for one in tokens.bootstrap.values():
            left, expires = short_age(one.expires_at - now), timestamp(one.expires_at)
            rows.append((one.id, left, expires, _USAGES, one.description or "<none>", _GROUPS))
        process.print(table(rows, _LEAST_WIDTH))
    else:
        for id_ in names:
            if tokens.bootstrap.pop(id_, None) is None:
                text = f'secrets "bootstrap-token-{id_}" not found'
                raise Fatal(f"failed to delete bootstrap token {json.dumps(text)}: {text}")
            process.print(f'bootstrap token "{id_}" deleted')


def _save_snapshot(guest: GuestMachine, process: Process, cluster: Cluster) -> None:
    long = ("name=", "data-dir=", "etcd-s3=", "etcd-snapshot-compress=", "etcd-snapshot-dir=")
    options, _ = read_options(process, long=long)
    settings = read_settings(guest.files, guest.hostname, [], process.env)
    data_dir = options.get("--data-dir", settings.data_dir)
    if not guest.files.is_file(f"{data_dir}/server/token"):
        raise Fatal(f"open {data_dir}/server/token: no such file or directory")
    if not cluster.has_etcd:
        raise Fatal("etcd datastore disabled")
    now = guest.clock.now()
    name = f"{options.get('--name', 'on-demand')}-{guest.hostname}-{int(now)}"
    if options.get("--etcd-s3", "true" if settings.is_saved_to_s3 else "false") == "true":
        raise Fatal(_NO_S3)
    folder = options.get("--etcd-snapshot-dir", settings.snapshot_folder) or f"{data_dir}/server/db/snapshots"
    path = f"{folder}/{name}"
    if options.get("--etcd-snapshot-compress", "true" if settings.is_saved_compressed else "false") == "true":
        guest.files.provide(f"{path}.zip", b"PK\x03\x04 pvelab stand-in for an etcd snapshot\n", mode=0o600)
    else:
        guest.files.provide(path, SNAPSHOT, mode=0o600)
    process.complain(log_line(now, "info", f"Saving etcd snapshot to {path}"))
    process.print(json.dumps({"level": "info", "msg": "saved", "path": path}, separators=(",", ":")))
    process.complain(log_line(now, "info", "Reconciling etcd snapshot data in k3s-etcd-snapshots ConfigMap"))
    process.complain(log_line(now, "info", "Reconciliation of snapshot data in k3s-etcd-snapshots ConfigMap complete"))


# --- k3s server --cluster-reset ---


async def _reset_etcd(guest: GuestMachine, process: Process) -> None:
    """Make this machine's etcd a cluster of one at its present address. Raises Fatal, Misused.

    Source: k3s, pkg/cli/server/server.go, pkg/cluster/managed.go, pkg/etcd/etcd.go (Reset).
    """
    words = process.argv[2:]
    if _RESET not in words:
        raise Misused(f"only server {_RESET} is known here; the service runs k3s otherwise")
    if process.user != "root":
        raise Fatal(_NOT_ROOT)
    try:
        settings = read_settings(guest.files, guest.hostname, [one for one in words if one != _RESET], process.env)
    except SettingsProblem as problem:
        raise Fatal(str(problem)) from None
    if settings.server:
        raise Fatal(_HAS_SERVER)
    files = K3sFiles(guest.files, settings.data_dir)
    cluster = _cluster_to_reset(guest, settings, files)
    version = guest.k3s_version(guest.k3s_binary("k3s")) or ""
    process.complain(log_line(guest.now(), "info", f"Starting k3s {version} ({commit_of(version)})"))
    before, data_version = files.member_name(settings.node_name), files.data_version
    cluster.reset_etcd(before, data_version, files.note_reset(settings.node_name), guest.address)
    await guest.clock.sleep(_RESET_S)
    process.complain(log_line(guest.now(), "info", _DONE))


def _cluster_to_reset(guest: GuestMachine, settings: Settings, files: K3sFiles) -> Cluster:
    """The cluster whose data are on this disk. Raises Fatal where k3s would end, or the lab has no such thing."""
    clusters = guest.surroundings.clusters
    if guest.address in clusters.endpoints:
        raise Fatal(_RUNS)
    cluster = clusters.by_hash.get(ca_hash(files.server_ca))
    if cluster is None or not cluster.has_etcd or not files.has_datastore:
        raise Fatal("the lab resets only an etcd that has data")
    if settings.token and settings.token.rpartition(":")[2] != cluster.tokens.server_password:
        raise Fatal(OTHER_TOKEN)
    if guest.files.is_file(files.reset_flag):
        raise Fatal(_WAS_RESET.format(files.reset_flag))
    if cluster.is_available or cluster.etcd.find(files.member_name(settings.node_name)) is None:
        raise Fatal("the lab does not emulate two clusters with the same data")
    return cluster
