"""Which k3s releases may be in one cluster, by the etcd in them, and the path from one to another."""

from itertools import product

import pytest

from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster.server import parse_version
from homelab.k3s_manager.cluster.versions import (
    ETCD,
    can_roll_back,
    etcd_version_of,
    find_available_upgrades,
    find_upgrade_path,
    is_etcd_compatible,
    minor_version_of,
    resolve_target_release,
)


@pytest.mark.parametrize(
    ("release", "etcd"),
    [
        ("v1.20.4+k3s1", (3, 4, 0)),
        ("v1.32.9+k3s1", (3, 5, 18)),
        ("v1.32.11+k3s1", (3, 5, 18)),
        ("v1.32.11+k3s3", (3, 5, 26)),
        ("v1.33.5+k3s1", (3, 5, 21)),
        ("v1.33.10+k3s1", (3, 5, 26)),
        ("v1.33.14+k3s1", (3, 6, 12)),
        ("v1.34.1+k3s1", (3, 6, 0)),
        ("v1.37.4+k3s1", (3, 7, 1)),
        ("v1.41.0+k3s1", (3, 7, 1)),
    ],
)
def test_etcd_version_is_known_for_each_release(release, etcd):
    assert etcd_version_of(release) == etcd


@pytest.mark.parametrize(
    ("release", "other", "is_allowed"),
    [
        ("v1.33.5+k3s1", "v1.33.5+k3s1", True),
        ("v1.34.1+k3s1", "v1.33.5+k3s1", False),
        ("v1.33.13+k3s1", "v1.33.5+k3s1", False),
        ("v1.34.1+k3s1", "v1.33.10+k3s1", True),
        ("v1.33.13+k3s1", "v1.32.11+k3s3", True),
        ("v1.37.1+k3s1", "v1.36.0+k3s1", False),
        ("v1.37.1+k3s1", "v1.36.2+k3s1", True),
        ("v1.37.1+k3s1", "v1.33.10+k3s1", False),
    ],
)
def test_newer_etcd_waits_until_the_others_are_new_enough(release, other, is_allowed):
    assert is_etcd_compatible(release, other) == is_allowed


def test_new_server_with_the_lowest_release_of_the_servers_may_always_join():
    for servers in product(ETCD, ETCD):
        assert all(is_etcd_compatible(min(servers, key=parse_version), other) for other in servers)


@pytest.mark.parametrize(
    ("before", "servers", "is_allowed"),
    [
        ("v1.33.10+k3s1", ("v1.34.9+k3s1",), False),
        ("v1.33.10+k3s1", ("v1.34.9+k3s1", "v1.34.9+k3s1"), False),
        ("v1.33.10+k3s1", ("v1.34.9+k3s1", "v1.33.10+k3s1"), True),
        ("v1.33.5+k3s1", ("v1.33.10+k3s1",), True),
        ("v1.33.10+k3s1", ("v1.33.13+k3s1",), False),
        ("v1.34.9+k3s1", ("v1.35.6+k3s1",), True),
    ],
)
def test_server_may_return_to_an_older_release_until_all_have_a_newer_minor_version_of_etcd(
    before, servers, is_allowed
):
    assert can_roll_back(before, servers) == is_allowed


# --- the path to a newer release -----------------------------------------------------------------------------------

RELEASES = [f"v1.{one}" for one in ("31.14+k3s1", "32.13+k3s1", "33.13+k3s1", "34.9+k3s1", "35.6+k3s1", "36.3+k3s1")]
NEWEST = {minor_version_of(release): release for release in [*RELEASES, "v1.37.1+k3s1"]}


@pytest.mark.parametrize(
    ("servers", "line", "stops"),
    [
        # the newest patch of the present line, or the release that is named
        ("33.5+k3s1", "", "33.10+k3s1 33.13+k3s1"),
        ("33.10+k3s1", "", "33.13+k3s1"),
        ("33.5+k3s1", "v1.33.10+k3s1", "33.10+k3s1"),
        ("33.10+k3s1", "v1.33.10+k3s1", ""),
        ("33.5+k3s1", "v1.34.1+k3s1", "33.10+k3s1 34.1+k3s1"),
        ("33.11+k3s1", "", "33.13+k3s1"),
        ("34.1+k3s1", "", "34.9+k3s1"),
        ("34.10+k3s1", "", ""),
        # one minor version at a time
        ("34.1+k3s1", "v1.36", "35.6+k3s1 36.3+k3s1"),
        ("30.2+k3s1", "v1.32", "31.14+k3s1 32.13+k3s1"),
        # 3.5.26 on all servers before etcd 3.6, in a patch too
        ("33.5+k3s1", "v1.33", "33.10+k3s1 33.13+k3s1"),
        ("33.7+k3s1", "v1.34", "33.10+k3s1 34.9+k3s1"),
        ("33.7+k3s3", "v1.34", "34.9+k3s1"),
        ("32.5+k3s1", "v1.34", "32.13+k3s1 33.13+k3s1 34.9+k3s1"),
        # 3.6.11 on all servers before etcd 3.7
        ("36.0+k3s1", "v1.37", "36.3+k3s1 37.1+k3s1"),
        ("36.2+k3s1", "v1.37", "37.1+k3s1"),
        # an interrupted upgrade resumes
        ("33.5+k3s1 33.10+k3s1", "", "33.10+k3s1 33.13+k3s1"),
        ("33.10+k3s1 34.9+k3s1", "", "34.9+k3s1"),
        ("33.5+k3s1 34.1+k3s1", "", "33.10+k3s1 34.9+k3s1"),
    ],
)
def test_upgrade_path_has_the_expected_releases(servers, line, stops):
    running = [f"v1.{one}" for one in servers.split()]

    assert find_upgrade_path(running, resolve_target_release(running, NEWEST, line), NEWEST) == tuple(
        f"v1.{one}" for one in stops.split()
    )


@pytest.mark.parametrize(
    ("running", "line", "said"),
    [
        ("v1.34.1+k3s1", "v1.33", "cannot downgrade k3s to v1.33.13"),
        ("v1.34.1+k3s1", "v1.39", "k3s v1.39 does not exist: the available versions are v1.31, "),
    ],
)
def test_release_that_is_older_or_missing_is_refused(running, line, said):
    with pytest.raises(NodeFailed, match=said):
        resolve_target_release([running], NEWEST, line)


def test_list_that_lacks_a_release_on_the_way_is_named():
    with pytest.raises(NodeFailed, match=r"an intermediate release of v1\.33 or v1\.34"):
        find_upgrade_path(["v1.33.5+k3s1"], "v1.35.6+k3s1", {"v1.33": "v1.33.10+k3s1", "v1.35": "v1.35.6+k3s1"})


@pytest.mark.parametrize(
    ("members", "offered"),
    [
        (["v1.33.5+k3s1"], {"v1.33.13+k3s1": "upgrade", "v1.34.9+k3s1": "upgrade --to v1.34"}),
        (["v1.33.10+k3s1"], {"v1.33.13+k3s1": "upgrade", "v1.34.9+k3s1": "upgrade --to v1.34"}),
        (["v1.34.9+k3s1", "v1.34.1+k3s1"], {"v1.34.9+k3s1": "upgrade", "v1.35.6+k3s1": "upgrade --to v1.35"}),
        (["v1.36.3+k3s1"], {"v1.37.1+k3s1": "upgrade --to v1.37"}),
        (["v1.37.1+k3s1"], {}),
        (["v1.39.0+k3s1"], {}),
    ],
)
def test_newer_releases_are_offered_with_the_command_that_brings_them(members, offered):
    assert find_available_upgrades(members, members, NEWEST) == offered
