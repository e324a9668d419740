"""Hosts that are off after `stop` are no news, even if neither Proxmox nor k3s can be asked."""

import pytest

from homelab.alerts.announced_stops import find_expected_outage, follow
from homelab.errors import Problem
from homelab.model import DAY_S, Action, K3sFacts, NodePlan, Plan, Verdict
from homelab.model.announced_stop import AnnouncedStop
from unit.builders import UUID, k3s_cluster, k3s_node, node_facts, stopped, vm

PROBLEM = Problem("cannot reach it", "", "")
DOWN = K3sFacts(is_wanted=True, problem=PROBLEM, known_servers=("1",))
KEY = "k3s-vm-pve1"
EARLIER = AnnouncedStop(5, UUID)
AWAY = node_facts(Verdict.UNREACHABLE)


@pytest.mark.parametrize(
    ("facts", "k3s", "earlier", "expected"),
    [
        (stopped(stopped_at=5), DOWN, None, EARLIER),
        (AWAY._replace(stopped_at=5), k3s_cluster(k3s_node("k3s-vm-pve1", is_ready=False)), None, EARLIER),
        (AWAY, DOWN, EARLIER, EARLIER),
        (AWAY, DOWN, None, None),
        (AWAY, k3s_cluster(k3s_node("k3s-vm-pve1")), EARLIER, None),
        (node_facts(Verdict.HEALTHY, vm()), DOWN, EARLIER, None),
        (stopped(), DOWN, EARLIER, None),
        (node_facts(Verdict.ABSENT), DOWN, EARLIER, None),
    ],
    ids=["notes", "k3s-node", "host-off", "never-stopped", "ready", "started", "crashed-since", "deleted"],
)
def test_record_follows_what_a_run_can_see(facts, k3s, earlier, expected):
    plan = Plan((NodePlan(facts, Action.NOTHING, ""),), k3s)

    assert follow(plan, {KEY: earlier} if earlier else {}) == {KEY: expected}


@pytest.mark.parametrize(
    ("stopped_numbers", "days", "expected"),
    [
        ("123", 30, (["pve1", "pve2", "pve3"], True)),
        ("1", 0.9, (["pve1"], True)),
        ("1", 1, ([], False)),
        ("2", 0.9, (["pve2"], False)),
        ("", 0, ([], False)),
    ],
    ids=["all", "only-server", "only-server-for-a-day", "agent", "none"],
)
def test_only_the_outage_that_a_stop_explains_is_expected(stopped_numbers, days, expected):
    nodes = (NodePlan(node_facts(Verdict.UNREACHABLE, number=n), Action.NOTHING, "", PROBLEM) for n in (1, 2, 3))
    records = {f"k3s-vm-pve{number}": AnnouncedStop(0, number) for number in stopped_numbers}

    assert find_expected_outage(Plan(tuple(nodes), DOWN), records, days * DAY_S) == expected
