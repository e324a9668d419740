"""Which cordons are homelab's own, and when they are lifted."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.errors import Locked, Misunderstood
from homelab.k3s_manager.cluster.parsers import parse_nodes
from homelab.k3s_manager.nodes import cordons
from homelab.k3s_manager.nodes.node_sync import NodeSync
from homelab.model import Action
from homelab.state.journal import CORDONED, Journal
from support.clock import SteppingClock
from unit.builders import UUID, k3s_node, node_plan

NOON = "2026-01-01T12:00:00Z"


@pytest.fixture
def journal():
    return Journal(Path("no-journal.jsonl"), SteppingClock(), is_read_only=True)


def read_node(mark, cordoned_at):
    taint = {"key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule", "timeAdded": cordoned_at}
    item = {
        "metadata": {"name": "vm", "annotations": {"homelab/cordoned": mark} if mark else {}},
        "spec": {"unschedulable": cordoned_at is not None, "taints": [taint] if cordoned_at else []},
        "status": {"nodeInfo": {"kubeletVersion": "v1.33.5+k3s1", "systemUUID": UUID}},
    }
    return parse_nodes(json.dumps({"items": [item]}), "test")[0]


@pytest.mark.parametrize(
    ("mark", "cordoned_at", "is_in_journal", "is_own"),
    [
        pytest.param(NOON, "2026-01-01T12:00:03Z", False, True, id="marked"),
        pytest.param(NOON, "", False, True, id="Kubernetes has not added its taint yet"),
        pytest.param(None, NOON, True, True, id="by an earlier version"),
        pytest.param(None, NOON, False, False, id="by the owner"),
        pytest.param(NOON, "2026-01-01T12:10:00Z", False, False, id="the owner has lifted it and cordoned again"),
        pytest.param("soon", NOON, False, False, id="damaged mark"),
        pytest.param(NOON, None, True, False, id="not cordoned"),
    ],
)
def test_cordon_is_own_only_with_a_record_of_it(journal, mark, cordoned_at, is_in_journal, is_own):
    if is_in_journal:
        journal.note(CORDONED, uuid=UUID)

    assert cordons.is_own(journal, read_node(mark, cordoned_at)) is is_own


@pytest.mark.parametrize("time_s", [float("nan"), float("inf"), 1e18])
def test_node_is_not_marked_with_an_impossible_time(time_s):
    with pytest.raises(Misunderstood):
        cordons.mark(Mock(time_s=lambda: time_s), "vm")


def test_cordon_stays_while_another_run_has_the_lock(journal):
    node = k3s_node("vm", is_cordoned=True, has_marked_cordon=True)
    servers = Mock(node_of=lambda *_: node)

    with pytest.raises(Locked):
        NodeSync(servers, journal, Mock(side_effect=Locked("another run is at work"))).uncordon(node)

    servers.ask.assert_not_called()


def test_cordon_of_an_earlier_version_that_the_owner_has_lifted_does_not_claim_a_later_one(journal):
    journal.note(CORDONED, uuid=UUID)

    NodeSync(Mock(), journal, Mock()).keep(node_plan(Action.KEEP), k3s_node("vm"))

    assert not cordons.is_own(journal, k3s_node("vm", is_cordoned=True))
