"""`k3s server --cluster-reset`: etcd becomes a cluster of one, with the data on this disk or those of a snapshot.

Source: k3s, pkg/cli/server/server.go, pkg/cluster/managed.go, pkg/etcd/etcd.go (Reset, Restore).
"""

from __future__ import annotations

import secrets
from typing import TYPE_CHECKING

from pvelab.k3s.cluster import PREPARING
from pvelab.k3s.data import Damaged, Saved, key_of, read_snapshot
from pvelab.k3s.files import Fatal, K3sFiles, log_line
from pvelab.k3s.go_panic import panic_lines
from pvelab.k3s.release import commit_of, etcd_in
from pvelab.k3s.service import ENCRYPTED, OTHER_TOKEN
from pvelab.k3s.settings import Settings, SettingsProblem, read_settings
from pvelab.k3s.snapshots import NO_S3
from pvelab.k3s.tokens import ca_hash
from pvelab.network.machines import UsageError
from pvelab.shell.coreutils import TIMED_OUT

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

_RESET = "--cluster-reset"
_RESET_S = 20.0
_RESTORE_S = 14.0
_PANIC = 2
_NOT_ROOT = "server must run as root, or with --rootless and/or --disable-agent"
_HAS_SERVER = "cannot perform cluster-reset while server URL is set - remove server from configuration before resetting"
_RUNS = f"{PREPARING}init cluster datastore and https: listen tcp :6443: bind: address already in use"
_DATABASE = f"{PREPARING}start managed database: "
_WAS_RESET = (
    f"{_DATABASE}Managed etcd cluster membership was previously reset, please remove the "
    "cluster-reset flag and start k3s normally. If you need to perform another cluster reset, you must first manually "
    "delete the {} file"
)
_DONE = (
    "Managed etcd cluster membership has been reset, restart without --cluster-reset flag now. Backup and delete "
    "${datadir}/server/db on each peer etcd server and rejoin the nodes"
)
_TLS_RACE = 'failed to get CA certs: Get "https://127.0.0.1:6443/cacerts": remote error: tls: internal error'
"""Its end was seen on a real k3s. The rest follows pkg/clientaccess/token.go."""
_TWO_CLUSTERS = "the lab does not emulate two clusters with the same data"


async def cluster_reset(guest: GuestMachine, process: Process) -> int:
    """Returns the exit code. Raises Fatal, UsageError."""
    words = process.argv[2:]
    if _RESET not in words:
        raise UsageError(f"only server {_RESET} is known here; the service runs k3s otherwise")
    if process.user != "root":
        raise Fatal(_NOT_ROOT)
    try:
        settings = read_settings(guest.files, guest.hostname, [one for one in words if one != _RESET], process.env)
    except SettingsProblem as problem:
        raise Fatal(str(problem)) from None
    if settings.server:
        raise Fatal(_HAS_SERVER)
    if guest.address in guest.surroundings.clusters.endpoints:
        raise Fatal(_RUNS)
    return await (_restore if settings.restore_path else _reset)(guest, process, settings)


async def _reset(guest: GuestMachine, process: Process, settings: Settings) -> int:
    files = K3sFiles(guest.files, settings.data_dir)
    cluster = guest.surroundings.clusters.by_hash.get(ca_hash(files.server_ca))
    if cluster is None or not cluster.has_etcd or not files.has_datastore:
        raise Fatal("the lab resets only an etcd that has data")
    if settings.token and settings.token.rpartition(":")[2] != cluster.tokens.server_password:
        raise Fatal(OTHER_TOKEN)
    if guest.files.is_file(files.reset_flag):
        raise Fatal(_WAS_RESET.format(files.reset_flag))
    before, data_version = files.member_name(settings.node_name), files.data_version
    if cluster.is_available or cluster.etcd.find(before) is None:
        raise Fatal(_TWO_CLUSTERS)
    _say_start(guest, process)
    cluster.reset_etcd(before, data_version, files.note_reset(settings.node_name), guest.address)
    await guest.clock.sleep(_RESET_S)
    process.print_error(log_line(guest.now(), "info", _DONE))
    return 0


async def _restore(guest: GuestMachine, process: Process, settings: Settings) -> int:
    """Restore a snapshot. Unless a token is given, the token file must exist, although it is only overwritten."""
    files = K3sFiles(guest.files, settings.data_dir)
    is_given = "--token" in settings.arguments or process.env.get("K3S_TOKEN")
    if not is_given and not files.token:
        raise Fatal(f"{files.token_file} does not exist, please pass --token to complete the restoration")
    _say_start(guest, process)
    token = settings.token or secrets.token_hex(16)
    guest.files.provide(files.token_file, f"{token}\n".encode(), mode=0o600)
    saved = _unpack(guest, process, settings, files)
    cluster = guest.surroundings.clusters.by_hash.get(saved.ca_hash)
    if cluster is None:
        raise Fatal("the lab restores only snapshots that were made since its last reset")
    if cluster.is_available:
        raise Fatal(_TWO_CLUSTERS)
    await guest.clock.sleep(_RESTORE_S)
    if cluster.reset_races:
        cluster.reset_races -= 1
        raise Fatal(_TLS_RACE)
    if key_of(token) != saved.key:
        process.print_error("\n".join(panic_lines(ENCRYPTED)))
        return _PANIC
    files.forget_reset()
    has_wrong_address = cluster.restore_needs_old_address and guest.address not in saved.addresses
    if has_wrong_address or guest.files.is_file(files.foreign_certificate):
        return await _never_end(guest, process)
    if not files.server_ca:
        guest.files.provide(files.foreign_certificate, mode=0o600)
    cluster.tokens.server_password = token.rpartition(":")[2]
    cluster.restore_etcd(saved.version, etcd_in(saved.release), files.note_reset(settings.node_name), guest.address)
    files.keep_server(cluster, saved.release)
    process.print_error(log_line(guest.now(), "info", _DONE))
    return 0


def _unpack(guest: GuestMachine, process: Process, settings: Settings, files: K3sFiles) -> Saved:
    """What etcd had on this disk is moved aside before the snapshot is checked. Raises Fatal."""
    if settings.is_saved_to_s3:
        raise Fatal(f"{_DATABASE}{NO_S3}")
    path = process.path(settings.restore_path)
    if not guest.files.is_file(path):
        raise Fatal(f"{_DATABASE}etcd: snapshot path does not exist: {settings.restore_path}")
    files.member_name(settings.node_name)
    aside = files.set_etcd_aside(guest.clock.now())
    process.print_error(log_line(guest.now(), "info", f"Pre-restore etcd database moved to {aside}"))
    try:
        return read_snapshot(guest.files.read(path))
    except Damaged as problem:
        raise Fatal(f"{_DATABASE}{problem}") from None


async def _never_end(guest: GuestMachine, process: Process) -> int:
    process.print_error(log_line(guest.now(), "info", "Waiting for etcd server to become available"))
    await process.flush()
    await (guest.is_off.wait() if process.limit_s is None else guest.clock.sleep(process.limit_s))
    return TIMED_OUT


def _say_start(guest: GuestMachine, process: Process) -> None:
    version = guest.k3s_version(guest.k3s_binary("k3s")) or ""
    process.print_error(log_line(guest.now(), "info", f"Starting k3s {version} ({commit_of(version)})"))
