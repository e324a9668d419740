"""When a run does not apply the changes that need approval."""

from unittest.mock import MagicMock, Mock

import pytest

from homelab.changes.manager import ChangeManager
from homelab.errors import Problem
from homelab.model import Action, K3sFacts, Outcome, Plan, Verdict
from homelab.model.change import Change
from homelab.operations.repair import changes
from homelab.state.records.k3s_change import K3sChange, NewOptions, record_change
from unit.builders import UUID, facts, node_facts, node_plan, vm
from unit.operations.worlds import World


@pytest.mark.parametrize(("is_unfinished", "has_failed"), [(True, True), (True, False), (False, True)])
def test_no_change_is_applied_while_a_node_could_not_be_rolled_back(request, is_unfinished, has_failed):
    world = World(request, changes)
    apply = Mock(return_value=True)
    world.patch.setattr(ChangeManager, "apply", apply)
    for step in ("refresh", "check"):
        world.patch.setattr(ChangeManager, step, lambda _, plan, **__: plan)
    context = world.context()
    if is_unfinished:
        edit = NewOptions("/etc/rancher/k3s/config.yaml.d/50-homelab.yaml", "k3s flags")
        record_change(context.journal, K3sChange(edit, UUID, "k3s-vm-pve1", "k3s", "1"))
    if has_failed:
        context.report.add([Outcome.failed("pve1", Problem("k3s does not start"))])
    taint = Change("K3S_TAINTS_1", "taint", "", "gpu:NoSchedule")
    node = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm()), changes=(taint,))

    changes.confirm_and_apply(context, Plan((node,), facts().k3s), assume_yes=True)

    assert apply.called is not (is_unfinished and has_failed)


@pytest.mark.parametrize(("has_failed", "is_back"), [(True, True), (True, False), (False, True)])
def test_pass_is_repeated_only_for_failed_vms_and_if_the_change_has_brought_k3s_back(request, has_failed, is_back):
    world = World(request, changes)
    down = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"))
    reconcile = Mock()
    world.patch.setattr(changes.phases, "reconcile", reconcile)
    world.patch.setattr(changes, "confirm_and_apply", Mock(return_value=True))
    world.patch.setattr(changes, "report_remaining", Mock())
    world.patch.setattr(changes, "K3sManager", lambda _: MagicMock(observe=lambda: K3sFacts(True) if is_back else down))
    context = world.context()
    context.result.plan = Plan((node_plan(Action.KEEP, node_facts(Verdict.JOINING, vm())),), down)
    if has_failed:
        context.report.add([Outcome.failed("pve1", Problem("k3s does not start"))])

    changes.apply_remaining_changes(context, assume_yes=True)

    assert reconcile.called is (has_failed and is_back)
