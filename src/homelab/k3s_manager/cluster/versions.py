"""What is known of k3s releases: the etcd in each, which may be in one cluster, and the path to a newer one.

Pure functions. A line is what k3s has a channel for: all releases of a minor version, such as v1.33.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from contextlib import suppress
from types import MappingProxyType

from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster.server import parse_version

Version = tuple[int, ...]

ETCD: Mapping[str, Version] = MappingProxyType(
    {
        "v1.22.0+k3s1": (3, 5, 0),
        "v1.31.0+k3s1": (3, 5, 13),
        "v1.32.0+k3s1": (3, 5, 16),
        "v1.32.2+k3s1": (3, 5, 18),
        "v1.32.11+k3s3": (3, 5, 26),
        "v1.33.0+k3s1": (3, 5, 21),
        "v1.33.7+k3s3": (3, 5, 26),
        "v1.33.10+k3s1": (3, 5, 26),
        "v1.33.11+k3s1": (3, 6, 0),  # not confirmed: RKE2 changed there
        "v1.33.13+k3s1": (3, 6, 12),
        "v1.34.0+k3s1": (3, 6, 0),
        "v1.34.9+k3s1": (3, 6, 11),
        "v1.35.0+k3s1": (3, 6, 0),
        "v1.35.6+k3s1": (3, 6, 11),
        "v1.36.0+k3s1": (3, 6, 7),
        "v1.36.2+k3s1": (3, 6, 11),
        "v1.37.0+k3s1": (3, 7, 1),
    }
)
"""Where the etcd in k3s changed, oldest first; later releases have at least that one. Source: k3s' release notes."""
OLDEST_BESIDE: Mapping[Version, Version] = MappingProxyType({(3, 6): (3, 5, 26), (3, 7): (3, 6, 11)})
"""For a minor version of etcd, the oldest that all other members may have when the first of that version comes.

Beside an older 3.5, etcd 3.6 brings back members that were removed long ago, and the cluster loses its quorum.
Sources: k3s issues 13271 and 13485; etcd's guides for upgrades.
"""


def etcd_in(release: str) -> Version:
    """The version of etcd in a release, or the oldest that it may have."""
    version = parse_version(release)
    changes = [(parse_version(one), etcd) for one, etcd in ETCD.items()]
    return max((one for one in changes if one[0] <= version), default=(version, (3, 4, 0)))[1]


def may_join(release: str, other: str) -> bool:
    """May a server with this release come into a cluster in which a server runs the other one?"""
    return etcd_in(other) >= OLDEST_BESIDE.get(etcd_in(release)[:2], (0,))


def may_return(before: str, servers: Collection[str]) -> bool:
    """May a server run the release `before` again, once `servers` are the releases of all, its own newer one included?

    etcd refuses the data if all members have had a newer minor version. Source: etcd's guides for upgrades.
    """
    return etcd_in(before)[:2] >= min(etcd_in(one)[:2] for one in servers)


# --- the path to a newer release --------------------------------------------------------------------------------------


def line_of(release: str) -> str:
    """`v1.33` for v1.33.5+k3s1."""
    return "v{}.{}".format(*parse_version(release))


def line_after(line: str) -> str:
    """`v1.34` for v1.33."""
    major, minor = line.split(".")
    return f"{major}.{int(minor) + 1}"


def goal_of(servers: Collection[str], newest: Mapping[str, str], wanted: str = "") -> str:
    """The release to upgrade to: the `wanted` one, or the newest of that line; by default of the present line.

    `servers` are the releases that run, `newest` has the newest release of each line. Raises NodeFailed.
    """
    highest = max(servers, key=parse_version)
    if not wanted:
        return max(newest.get(line_of(highest), highest), highest, key=parse_version)
    goal = newest.get(wanted, "") if wanted == line_of(wanted) else wanted
    if not goal:
        raise NodeFailed(f"there is no k3s {wanted}", f"there are {', '.join(newest)}", "give one of these")
    if parse_version(goal) < parse_version(highest):
        why = f"a server runs {highest}, and what a newer k3s has written an older one may not read"
        raise NodeFailed(
            f"k3s cannot be downgraded to {goal}", why, f"the same with --to {line_of(highest)}, or a newer one"
        )
    return goal


def offers(members: Collection[str], servers: Collection[str], newest: Mapping[str, str]) -> Mapping[str, str]:
    """Releases that an upgrade could bring now, each with the words of that command: in this line, and the next one.

    `members` and `servers` are the releases that run.
    """
    goal = goal_of(servers, newest)
    line = line_after(line_of(goal))
    found = {}
    for release, words in ((goal, "upgrade"), (newest.get(line), f"upgrade --to {line}")):
        if release and any(parse_version(one) < parse_version(release) for one in members):
            with suppress(NodeFailed):
                upgrade_path(servers, release, newest)
                found[release] = words
    return found


def upgrade_path(servers: Collection[str], goal: str, newest: Mapping[str, str]) -> tuple[str, ...]:
    """The releases that all nodes get one after the other, `goal` at last; empty if all servers have that.

    Never more than one minor version at a time, and an etcd only where those before it may_join it. Raises NodeFailed.
    """
    at = min(servers, key=parse_version)
    stops = []
    while parse_version(at) < parse_version(goal):
        at = _next_stop(at, goal, newest)
        stops.append(at)
    return tuple(stops)


def _next_stop(at: str, goal: str, newest: Mapping[str, str]) -> str:
    line = line_after(line_of(at))
    following = goal if line_of(goal) in (line_of(at), line) else newest.get(line, "")
    if following and may_join(following, at):
        return following
    last = _last_with_same_etcd(at, newest)
    if not following or last == at or not may_join(following, last):
        raise NodeFailed(
            f"k3s cannot be upgraded from {at} to {goal}",
            f"the list of releases lacks one of {line_of(at)} or {line}, which is needed in between",
            "check K3S_CHANNEL_URL",
        )
    return last


def _last_with_same_etcd(release: str, newest: Mapping[str, str]) -> str:
    """The newest release of the same line with the same minor version of etcd."""
    line = line_of(release)
    etcd = etcd_in(release)[:2]
    last = newest.get(line, release)
    if etcd_in(last)[:2] != etcd:
        last = max((one for one in ETCD if line_of(one) == line and etcd_in(one)[:2] == etcd), key=parse_version)
    return max(last, release, key=parse_version)
