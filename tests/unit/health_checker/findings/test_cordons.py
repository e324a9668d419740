"""The finding `nothing-schedulable`, and the situations in which it stays silent."""

from unittest.mock import Mock

import pytest

from homelab.health_checker.findings.cordons import CORDONED_S, find_cordoned_cluster
from homelab.model import K3sFacts, Plan, Verdict
from homelab.model.downtime import Downtime
from homelab.model.unfinished import UnfinishedWork, WorkKind
from unit.builders import NOW, agent_node, k3s_node, node_facts, past, vm

CORDONED = {"is_cordoned": True, "cordoned_since": NOW - CORDONED_S}
SERVER = k3s_node("one", **CORDONED)
AGENT = agent_node("two", **CORDONED)


def find(nodes=(SERVER, AGENT), unfinished=(), **of_the_vm):
    others = (node_facts(Verdict.HEALTHY, vm(), **of_the_vm),)
    return find_cordoned_cluster(Plan((), K3sFacts(is_wanted=True, nodes=nodes), others=others), unfinished, NOW)


@pytest.mark.parametrize(("nodes", "names"), [((SERVER, AGENT), "one two"), ((SERVER,), "one")])
def test_cluster_whose_nodes_are_all_cordoned_is_reported_once(nodes, names):
    (finding,) = find(nodes)

    assert finding.problem.cure.endswith(f"kubectl uncordon {names}")
    assert not finding.is_failure


SILENT = {
    "no nodes": {"nodes": ()},
    "one node takes pods": {"nodes": (SERVER, agent_node("two"))},
    "the last cordon is recent": {"nodes": (SERVER, AGENT._replace(cordoned_since=NOW - CORDONED_S + 1))},
    "the time is unknown": {"nodes": (SERVER, AGENT._replace(cordoned_since=None))},
    "the cluster's clock is ahead": {"nodes": (SERVER, AGENT._replace(cordoned_since=NOW + 3600))},
    "stop, with the host off": {"nodes": (SERVER, AGENT._replace(stopped_at=NOW - 3600))},
    "stop": {"downtime": Downtime(NOW - 3600, stays_off=True)},
    "a restart": {"downtime": Downtime(NOW - 3600)},
    "a rebuild": {"past": past(unfinished_rebuild=Mock())},
    "homelab's own cordon": {"past": past(has_cordoned=True)},
    "an upgrade": {"unfinished": (UnfinishedWork(WorkKind.UPGRADE, "an upgrade", "homelab upgrade"),)},
}


@pytest.mark.parametrize("situation", SILENT)
def test_it_stays_silent(situation):
    assert find(**SILENT[situation]) == []
