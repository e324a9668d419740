"""What the owner reads before the countdown to a rebuild that nobody has asked for."""

from unittest.mock import MagicMock

import pytest

from homelab.context.prompts import Prompter
from homelab.model import Action, Plan, Rule, Verdict
from homelab.operations.repair import stopped_vms
from unit.builders import STOPPED, config, k3s_cluster, node_facts, node_plan, vm

DOWN = node_facts(Verdict.STOPPED, vm(status=STOPPED))


@pytest.fixture
def announce(monkeypatch):
    monkeypatch.setattr(Prompter, "can_prompt", True)
    monkeypatch.setattr(stopped_vms, "count_down_to_rebuild", lambda *_: None)
    monkeypatch.setattr(stopped_vms.os_changes, "preview", lambda *_: ())

    def read(facts=DOWN, **fields):
        context = MagicMock(is_dry_run=False, config=config())
        node = node_plan(Action.REPLACE, facts, rule=Rule.BY_HAND)._replace(**fields)
        stopped_vms.count_down(context, None, Plan((node,), k3s_cluster()))
        return context.report.note.call_args.args[0]

    return read


@pytest.mark.parametrize("tries_start_first", [False, True])
def test_rebuild_is_called_certain_unless_a_start_comes_first(announce, tries_start_first):
    text = announce(tries_start_first=tries_start_first)

    assert "This run rebuilds it" in text
    assert ("only if one more start fails" in text) is tries_start_first


@pytest.mark.parametrize("has_stale_etcd_data", [False, True])
def test_start_is_offered_only_if_it_can_work(announce, has_stale_etcd_data):
    text = announce(DOWN._replace(has_stale_etcd_data=has_stale_etcd_data))

    assert ("start k3s-vm-pve1" in text, "stop k3s-vm-pve1" in text) == (not has_stale_etcd_data, True)
