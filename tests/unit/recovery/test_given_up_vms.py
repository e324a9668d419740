"""When a replacement is suggested for a VM that was given up."""

from unittest.mock import Mock

import pytest

from homelab.health_checker.hosts import dead_hosts
from homelab.model import Action, K3sFacts, Plan, ProxmoxHost, RunResult, Verdict
from homelab.model.assessment import CauseKind
from homelab.recovery import given_up_vms
from homelab.state import abandoned_vms
from unit.builders import node_facts, node_plan

PLAN = Plan((node_plan(Action.NOTHING, node_facts(Verdict.UNREACHABLE)),), K3sFacts(is_wanted=False))


@pytest.mark.parametrize(("action", "kinds"), [(Action.CREATE, [CauseKind.VM_GIVEN_UP]), (Action.NOTHING, [])])
def test_replacement_on_another_host_is_suggested_only_if_a_run_could_create_it(tmp_path, action, kinds):
    abandoned_vms.save(tmp_path, [abandoned_vms.AbandonedVm("k3s-vm-pve1", "pve9", 107, "a-uuid", may_have_data=False)])
    context = Mock(state_dir=tmp_path, result=RunResult(), is_offline=lambda host: host == "pve9")

    causes = given_up_vms.describe_unreplaced(context, PLAN._replace(nodes=(node_plan(action),)))

    assert [cause.kind for cause in causes] == kinds


def test_vm_whose_block_is_still_on_its_dead_host_is_offered_the_spare_one(tmp_path, monkeypatch):
    abandoned_vms.save(tmp_path, [abandoned_vms.AbandonedVm("k3s-vm-pve1", "pve1", 107, "a-uuid", may_have_data=False)])
    monkeypatch.setattr(dead_hosts, "choose_spare_host", lambda _: ProxmoxHost("pve2", "", True, is_local=False))
    context = Mock(state_dir=tmp_path, result=RunResult(), is_offline=lambda host: host == "pve1")

    (cause,) = given_up_vms.describe_unreplaced(context, PLAN)

    assert "--place pve1=pve2" in cause.cure


def test_nothing_is_suggested_without_a_quorum():
    context = Mock(**{"cluster.is_quorate": False})

    assert list(given_up_vms.describe_unreplaced(context, PLAN)) == []
