"""The finding `replicas-lost`, and the situations in which it stays silent."""

from unittest.mock import Mock

import pytest

from homelab.errors import Failed
from homelab.health_checker.findings.lost_replicas import find_lost_replicas
from homelab.health_checker.findings.survey import Survey
from homelab.model import K3sFacts, Plan, Severity
from support.longhorn import PERSISTENT_VOLUME, replica, volume
from unit.builders import k3s_node

NOW = 100_000


def find(holders, nodes, persistent_volume=PERSISTENT_VOLUME, ready_since=0, robustness="degraded"):
    server = Mock(**{"objects.return_value": [volume(robustness, "False"), *map(replica, holders)]})
    k3s = Mock(**{"list_objects.return_value": [persistent_volume], "servers.ask": lambda read: read(server)})
    cluster = K3sFacts(is_wanted=True, nodes=tuple(k3s_node(name, ready_since=ready_since) for name in nodes))
    return find_lost_replicas(Survey(Mock(**{"clock.now.return_value": NOW}), k3s, Plan((), cluster)))


def test_each_further_loss_raises_the_level_of_the_same_finding():
    first, second = *find("ab", nodes="abc"), *find("a", nodes="abc")

    assert (first.key, first.level, second.level) == (second.key, 1, 2)
    assert second.problem.why == "apps/photos has only 1 healthy replica left"


@pytest.mark.parametrize("nodes", ["a", "ab"])
def test_home_with_fewer_nodes_than_replicas_has_no_finding(nodes):
    assert find(nodes, nodes) == []


def test_longhorn_is_not_asked_without_a_volume_of_its_driver():
    assert find("ab", nodes="abc", persistent_volume={"spec": {"local": {}}}) == []


def test_nothing_is_known_just_after_a_node_has_returned():
    with pytest.raises(Failed, match="only just returned"):
        find("ab", nodes="abc", ready_since=NOW - 30)


@pytest.mark.parametrize("holders", ["abc", "z", ""], ids=["nodes-are-ready", "node-is-deleted", "no-replica-left"])
def test_faulted_volume_is_an_error(holders):
    (finding,) = find(holders, nodes="abc", robustness="faulted")

    assert (finding.severity, "apps/photos" in finding.problem.what) == (Severity.ERROR, True)


def test_faulted_volume_is_not_reported_while_its_node_may_bring_it_back():
    with pytest.raises(Failed, match="may or may not"):
        find("a", nodes="abc", ready_since=NOW - 30, robustness="faulted")
