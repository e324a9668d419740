"""Tests the work on all Proxmox hosts in parallel."""

from __future__ import annotations

import pytest

from homelab.context.cluster_lock import LockLost
from homelab.model import Action, NodePlan, Verdict
from homelab.report import Report
from homelab.vm_manager import parallel
from unit.builders import node_facts, node_plan
from unit.contexts import context


def test_crash_on_one_node_fails_only_that_node(capsys: pytest.CaptureFixture[str]) -> None:
    report = Report()
    done = []

    def work(node: NodePlan) -> None:
        if node.name == "pve1":
            raise KeyError("vmid")
        done.append(node.name)

    plans = [node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, number=number)) for number in (1, 2)]
    parallel.for_each_node(context(None, report=report), None, plans, work)

    assert done == ["pve2"]
    assert report.finish() == 1
    assert "internal error in homelab: KeyError: 'vmid'" in capsys.readouterr().out


def test_lost_lock_is_not_reported_as_an_internal_error() -> None:
    report = Report()
    stop = LockLost("this run has stopped making changes", "its lock was removed", "Run homelab again.")

    def work(_node: NodePlan) -> None:
        raise stop

    parallel.for_each_node(context(None, report=report), None, [node_plan(Action.CREATE)], work)

    assert [(one.node, one.what, one.why, one.cure) for one in report.result.outcomes] == [("pve1", *stop.problem)]
