"""The `k3s` program as a command: version, kubectl, tokens for agents, snapshots and the reset of etcd."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from pvelab.guest.timestamps import timestamp
from pvelab.k3s.files import Fatal, log_line
from pvelab.k3s.help import help_text
from pvelab.k3s.release import commit_of, components_of, release_of
from pvelab.k3s.reset import cluster_reset
from pvelab.k3s.service import unpack_for_command
from pvelab.k3s.settings import CONFIG_FILE, DATA_FOLDER
from pvelab.k3s.snapshots import VERBS, etcd_snapshot
from pvelab.kubernetes.kube_table import short_age
from pvelab.kubernetes.kubectl import kubectl, seconds, table
from pvelab.network.machines import read_options

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.k3s.cluster import Cluster
    from pvelab.network.machines import Process

_WORLD_READS_VERSION = (1, 27, 3)
"""The first release in which `k3s --version` does without the settings."""
_USAGES = "authentication,signing"
_GROUPS = "system:bootstrappers:k3s:default-node-token"
_TITLES = ("TOKEN", "TTL", "EXPIRES", "USAGES", "DESCRIPTION", "EXTRA GROUPS")
_LEAST_WIDTH = 10
_TOPICS = (["token", "create"], ["token", "list"], ["token", "delete"], *(["etcd-snapshot", verb] for verb in VERBS))
_NO_TOPIC = 3


async def k3s(guest: GuestMachine, process: Process) -> int:
    """`k3s ...`."""
    words = process.argv[1:]
    if words[:1] == ["--version"]:
        return _show_version(guest, process)
    unpack_for_command(guest, process)
    if words in (["server", "--help"], ["agent", "--help"]):
        process.print(help_text(words[0]))
        return 0
    if words[:1] == ["kubectl"]:
        process.argv = words
        return await kubectl(guest, process)
    if words[:1] != ["server"] and words[:2] not in _TOPICS:
        process.print_error(f"No help topic for '{' '.join(words[:2])}'")
        return _NO_TOPIC
    try:
        if words[0] == "server":
            return await cluster_reset(guest, process)
        if words[0] == "token":
            _token(guest, process, _own_cluster(guest, process))
        else:
            await etcd_snapshot(guest, process, _own_cluster(guest, process))
    except Fatal as problem:
        process.print_error(log_line(guest.clock.now(), "fatal", str(problem)))
        return 1
    return 0


def _show_version(guest: GuestMachine, process: Process) -> int:
    """Print the version. Releases before v1.27.3 read their settings first, and fail without permission."""
    version = guest.k3s_version(guest.k3s_binary("k3s")) or ""
    if release_of(version) < _WORLD_READS_VERSION and guest.files.is_file(CONFIG_FILE):
        try:
            guest.files.read(CONFIG_FILE, process.user)
        except PermissionError:
            text = f"open {CONFIG_FILE}: permission denied"
            process.print_error(log_line(guest.clock.now(), "fatal", text))
            return 1
    process.print(f"k3s version {version} ({commit_of(version)})\ngo version go{components_of(version).go}")
    return 0


def _own_cluster(guest: GuestMachine, process: Process) -> Cluster:
    """Return this server's cluster, if the caller has access and it responds. Raises Fatal."""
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
