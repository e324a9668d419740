"""Whose cure `status` shows for an outage of the only server that it has not diagnosed itself."""

import pytest

from homelab.assessment.causes import Situation, find_causes
from homelab.errors import Problem
from homelab.model import Facts, K3sFacts, Severity, Verdict
from homelab.model.health import Health, HealthFinding, HealthKind
from homelab.planning import planner
from unit.builders import NOW, UUID, config, node_facts, vm

DOWN = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s", "refused", "Start k3s."), known_servers=(UUID,))


@pytest.mark.parametrize(
    ("verdict", "reported_for", "why", "cures"),
    [
        pytest.param(Verdict.JOINING, "pve1", "", ["Run e2fsck."], id="the schedule has found the cause"),
        pytest.param(Verdict.JOINING, "pve1", "k3s: refused", ["Start k3s."], id="it has only seen the same outage"),
        pytest.param(Verdict.JOINING, "pve2", "", ["Start k3s."], id="its report is about another VM"),
        pytest.param(Verdict.UNKNOWN, "pve1", "", ["", "Attach the disk."], id="the VM has a cause of its own"),
    ],
)
def test_outage_has_the_cure_of_the_only_server(verdict, reported_for, why, cures):
    node = node_facts(verdict, vm(), cure="Attach the disk.")
    pending = Problem("its data disk is damaged", why, "Run e2fsck.")
    health = Health((HealthFinding(HealthKind.REPAIR_PENDING, "vm", Severity.WARNING, pending, label=reported_for),))
    plan = planner.plan(config(node.config), Facts((node,), DOWN))

    causes = find_causes(Situation(plan, None, NOW, health=health))

    assert [cause.cure for cause in causes] == cures
