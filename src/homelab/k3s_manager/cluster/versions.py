"""Knowledge about k3s releases: their etcd versions, which of them can share a cluster, and upgrade paths.

All functions are pure. A minor version, such as v1.33, is a series of releases and has its own k3s channel.
"""

from collections.abc import Collection, Mapping
from contextlib import suppress

from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster.server import parse_version

Version = tuple[int, ...]

ETCD: Mapping[str, Version] = {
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
"""The k3s releases in which etcd changed, oldest first. Later releases have at least that etcd version.

Source: the k3s release notes.
"""
OLDEST_COMPATIBLE_ETCD: Mapping[Version, Version] = {(3, 6): (3, 5, 26), (3, 7): (3, 6, 11)}
"""For each etcd minor version, the oldest version that the other members may run when it first joins.

Next to an older 3.5, etcd 3.6 resurrects members that were removed long ago, and the cluster loses quorum. Sources: k3s
issues 13271 and 13485; the etcd upgrade guides.
"""


def etcd_version_of(release: str) -> Version:
    """Return the etcd version in a release, or the oldest version that it may have."""
    version = parse_version(release)
    changes = [(parse_version(k3s_release), etcd) for k3s_release, etcd in ETCD.items()]
    # The latest change up to this release decides. A release before all of them counts as having etcd 3.4.
    return max((change for change in changes if change[0] <= version), default=(version, (3, 4, 0)))[1]


def is_etcd_compatible(release: str, other: str) -> bool:
    """Check whether a server with `release` may join a cluster in which a server runs `other`."""
    return etcd_version_of(other) >= OLDEST_COMPATIBLE_ETCD.get(etcd_version_of(release)[:2], (0,))


def can_roll_back(before: str, servers: Collection[str]) -> bool:
    """Check whether a server can roll back to the release `before`.

    `servers` are the releases of all servers, including this one's newer release. etcd refuses the data once all
    members have run a newer minor version. Source: the etcd upgrade guides.
    """
    return etcd_version_of(before)[:2] >= min(etcd_version_of(release)[:2] for release in servers)


# --- the path to a newer release --------------------------------------------------------------------------------------


def minor_version_of(release: str) -> str:
    """Return the minor version of a release: `v1.33` for v1.33.5+k3s1."""
    return "v{}.{}".format(*parse_version(release))


def next_minor_version(line: str) -> str:
    """Return the next minor version: `v1.34` for v1.33."""
    major, minor = line.split(".")
    return f"{major}.{int(minor) + 1}"


def resolve_target_release(servers: Collection[str], newest: Mapping[str, str], wanted: str = "") -> str:
    """Return the release to upgrade to. Raises NodeFailed.

    `wanted` is a release, or a minor version that stands for its newest release. The default is the current minor
    version. `servers` are the running releases, and `newest` has the newest release of each minor version.
    """
    highest = max(servers, key=parse_version)
    if not wanted:
        return max(newest.get(minor_version_of(highest), highest), highest, key=parse_version)

    target = newest.get(wanted, "") if wanted == minor_version_of(wanted) else wanted
    if not target:
        raise NodeFailed(
            f"k3s {wanted} does not exist",
            f"the available versions are {', '.join(newest)}",
            "Choose one of these versions.",
        )
    if parse_version(target) < parse_version(highest):
        why = f"a server runs {highest}, and an older k3s may be unable to read its data"
        raise NodeFailed(
            f"cannot downgrade k3s to {target}",
            why,
            f"Run the same command with --to {minor_version_of(highest)} or a newer version.",
        )
    return target


def find_available_upgrades(
    members: Collection[str], servers: Collection[str], newest: Mapping[str, str]
) -> Mapping[str, str]:
    """Map each available upgrade, within this minor version and to the next one, to the command that performs it.

    `members` are the releases running on all nodes, and `servers` those running on the servers.
    """
    target = resolve_target_release(servers, newest)
    next_minor = next_minor_version(minor_version_of(target))
    upgrades = {}
    for release, arguments in ((target, "upgrade"), (newest.get(next_minor), f"upgrade --to {next_minor}")):
        if release and any(parse_version(running) < parse_version(release) for running in members):
            with suppress(NodeFailed):
                find_upgrade_path(servers, release, newest)
                upgrades[release] = arguments
    return upgrades


def find_upgrade_path(servers: Collection[str], goal: str, newest: Mapping[str, str]) -> tuple[str, ...]:
    """Return the releases to install in order, ending with `goal`. Empty if all servers already run it.

    No step skips a minor version, and each step's etcd is compatible with the previous one. Raises NodeFailed.
    """
    current = min(servers, key=parse_version)
    steps = []
    while parse_version(current) < parse_version(goal):
        current = _next_release(current, goal, newest)
        steps.append(current)
    return tuple(steps)


def _next_release(current: str, target: str, newest: Mapping[str, str]) -> str:
    """Return the release that follows `current` on the way to `target`. Raises NodeFailed."""
    next_minor = next_minor_version(minor_version_of(current))
    following = (
        target if minor_version_of(target) in (minor_version_of(current), next_minor) else newest.get(next_minor, "")
    )
    if following and is_etcd_compatible(following, current):
        return following

    # The etcd of `current` is too old for that step, so a newer release of the same minor version comes first.
    intermediate = _last_with_same_etcd(current, newest)
    if not following or intermediate == current or not is_etcd_compatible(following, intermediate):
        raise NodeFailed(
            f"cannot upgrade k3s from {current} to {target}",
            f"the upgrade needs an intermediate release of {minor_version_of(current)} or {next_minor}, which is "
            "missing from the list of releases",
            "Check K3S_CHANNEL_URL.",
        )
    return intermediate


def _last_with_same_etcd(release: str, newest: Mapping[str, str]) -> str:
    """Return the newest release with the same k3s minor version and the same etcd minor version."""
    minor = minor_version_of(release)
    etcd = etcd_version_of(release)[:2]
    last = newest.get(minor, release)
    if etcd_version_of(last)[:2] != etcd:
        last = max(
            (
                candidate
                for candidate in ETCD
                if minor_version_of(candidate) == minor and etcd_version_of(candidate)[:2] == etcd
            ),
            key=parse_version,
        )
    return max(last, release, key=parse_version)
