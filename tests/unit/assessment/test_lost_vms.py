"""Which VMs of an offline host are searched for surviving copies."""

from unittest.mock import Mock

import pytest

from homelab.assessment import lost_vms, rules
from homelab.assessment.causes import Situation
from homelab.context.vm_inventory import VmInventory
from homelab.errors import Problem, Unreachable
from homelab.health_checker.hosts.surviving_copies import SurvivingCopies
from homelab.model import Action, K3sFacts, KnownServer, Plan, RunResult, Verdict, VmRow
from homelab.model.assessment import Cause, CauseKind
from homelab.state import abandoned_vms
from homelab.vm_manager.removal.deleted_vms import DeletedVm
from unit.builders import node_facts, node_plan, vm

LOST = VmRow(107, "pve1", "k3s-vm-pve1", has_statistics=False)
PLAN = Plan((node_plan(Action.NOTHING, node_facts(Verdict.UNREACHABLE)),), K3sFacts(is_wanted=False))


@pytest.mark.parametrize(
    ("row", "kinds"),
    [
        pytest.param(LOST, [CauseKind.VM_COPY], id="lost"),
        pytest.param(LOST._replace(is_ha_resource=True), [], id="ha-may-restart-it"),
        pytest.param(LOST._replace(has_statistics=True), [], id="just-went-offline"),
        pytest.param(LOST._replace(name="nas"), [], id="not-in-env"),
    ],
)
def test_copy_that_cannot_be_checked_is_mentioned_unless_the_vm_may_return(tmp_path, monkeypatch, row, kinds):
    monkeypatch.setattr(lost_vms, "read_inventory", lambda _pve: VmInventory((row,)))
    pve = Mock(listed_vms=[row], **{"offline_vm_config.side_effect": Unreachable("SSH", "no route")})
    context = Mock(pve=pve, state_dir=tmp_path, is_offline=lambda host: host == "pve1")

    causes = list(lost_vms.describe_copies(context, PLAN))

    assert [cause.kind for cause in causes] == kinds
    assert all("no route" in cause.text for cause in causes)


def test_each_copy_is_a_cause_with_the_steps_that_bring_it_back(tmp_path, monkeypatch):
    options = [Problem("pve2 has a replica.", cure="Run:\n  qm start 107"), Problem("The backups are not visible.")]
    monkeypatch.setattr(lost_vms, "read_inventory", lambda _pve: VmInventory((LOST,)))
    monkeypatch.setattr(lost_vms, "read_lost_vm", lambda _context, _row: vm())
    monkeypatch.setattr(lost_vms.CopyRecovery, "list_options", lambda _self, _removal: options)
    context = Mock(pve=Mock(listed_vms=[LOST]), state_dir=tmp_path, is_offline=lambda host: host == "pve1")

    causes = lost_vms.describe_copies(context, PLAN)

    assert [Problem(cause.text, cure=cause.cure) for cause in causes] == options


@pytest.mark.parametrize(("action", "kinds"), [(Action.CREATE, [CauseKind.VM_GIVEN_UP]), (Action.NOTHING, [])])
def test_replacement_on_another_host_is_suggested_only_if_a_run_could_create_it(tmp_path, action, kinds):
    abandoned_vms.save(tmp_path, [abandoned_vms.AbandonedVm("k3s-vm-pve1", "pve9", 107, "a-uuid", may_have_data=False)])
    context = Mock(state_dir=tmp_path, result=RunResult(), is_offline=lambda host: host == "pve9")

    causes = lost_vms.describe_unreplaced(context, PLAN._replace(nodes=(node_plan(action),)))

    assert [cause.kind for cause in causes] == kinds


def test_cure_of_a_lost_cluster_begins_with_the_copies_that_have_its_volumes(monkeypatch):
    lost = Cause(CauseKind.CLUSTER_LOST, ("cluster",), "The cluster is gone.", "Restore it.")
    copy = Cause(CauseKind.VM_COPY, ("k3s-vm-pve1",), "Proxmox has a backup.", "Use that.")
    monkeypatch.setattr(rules, "find_causes", lambda _situation: [lost])

    (cause,) = rules.assess(Situation(PLAN, None, 0, lost_vms=[copy])).causes

    assert cause.text == "The cluster is gone. Proxmox has a backup."
    assert cause.cure.splitlines() == ["Use that.", rules.WITHOUT_COPIES, "Restore it."]


@pytest.mark.parametrize(("server_count", "is_lost"), [(1, True), (2, True), (3, False)])
def test_outage_with_a_deleted_server_is_a_loss_only_if_the_others_have_no_quorum(monkeypatch, server_count, is_lost):
    deleted = node_facts(Verdict.ABSENT)
    monkeypatch.setattr(lost_vms.deleted_vms, "find", lambda *_: [DeletedVm(deleted.config, vm(), SurvivingCopies())])
    plan = Plan((node_plan(Action.NOTHING, deleted),), K3sFacts(is_wanted=True, problem=Problem("cannot query k3s")))
    servers = [KnownServer(f"k3s-vm-pve{number}", f"uuid-{number}", ()) for number in range(1, server_count + 1)]

    causes = lost_vms.describe_deleted(Mock(pve=Mock(listed_vms=[])), Situation(plan, None, 0, servers))

    assert any("If Proxmox was reinstalled" in cause.text for cause in causes) is is_lost
