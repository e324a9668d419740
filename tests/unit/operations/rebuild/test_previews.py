"""What `rebuild`, `undo` and `data-disk` show in a dry run or before their question, given the plan of their pass."""

from unittest.mock import Mock

import pytest

from homelab.changes.manager import ChangeManager
from homelab.errors import ExitCode, Problem
from homelab.model import GIB, Action, Guard, Plan, PreviousOs, Status, Verdict
from homelab.model.history import Rebuild
from homelab.operations.rebuild import data_disk, undo, workflow
from homelab.operations.rebuild.pass_preview import preview_pass
from homelab.planning.specification.data_disk import SERIAL
from unit.builders import facts, node_facts, node_plan, past, stopped, vm
from unit.operations.worlds import World, with_notes

RUNNING = node_facts(Verdict.HEALTHY, vm())
WARNING = Problem("storage local-zfs is nearly full")


@pytest.fixture
def world(request):
    world = World(request, data_disk, undo, workflow)
    world.patch.setattr(ChangeManager, "find", lambda _, plan: plan)
    return world


def plan_of(*nodes):
    return Plan(nodes, facts().k3s)


def set_plan(world, plan):
    world.set_observation(*plan.all_facts)
    for module in (data_disk, undo, workflow):
        world.patch.setattr(module, "make_plan", lambda *_: plan)


def decline_rebuild(world, plan):
    """Return the question, and what was shown before it."""
    set_plan(world, plan)
    ask = Mock(return_value="n")
    assert workflow.rebuild_vms(world.context(ask=ask), assume_yes=False) == ExitCode.FAILED
    return ask.call_args.args[0], world.read_output()


def test_preview_shows_the_warnings_and_checks_only_the_operations_own_action(world):
    context = world.context(is_dry_run=True)
    plan = plan_of(node_plan(Action.START, stopped())).with_warnings([WARNING])

    assert preview_pass(context, plan, lambda _: pytest.fail("a start has no check")) == ExitCode.OK

    output = world.read_output()
    assert f"warning: {WARNING}" in output
    assert "would start VM k3s-vm-pve1" in output
    assert context.result.running_now == set()


@pytest.mark.parametrize(("has_disk", "status"), [(True, Status.OK), (False, Status.FAILED)])
def test_dry_run_of_data_disk_needs_a_storage_unless_an_earlier_attempt_has_added_the_disk(world, has_disk, status):
    disk = f"local-zfs:vm-107-disk-1,serial={SERIAL},size=50G" if has_disk else ""
    found = with_notes(vm({"scsi1": disk}), is_data_disk_new=has_disk)
    set_plan(world, plan_of(node_plan(Action.MOVE_DATA, node_facts(Verdict.HEALTHY, found))))
    world.patch.setattr(data_disk, "measure_data_bytes", lambda *_: GIB)
    context = world.context(is_dry_run=True)

    data_disk.move_to_data_disk(context)

    assert [outcome.status for outcome in context.result.outcomes] == [status]


@pytest.mark.parametrize(("is_unfinished", "status"), [(True, Status.OK), (False, Status.FAILED)])
def test_dry_run_of_undo_leaves_the_old_disk_of_an_unfinished_rebuild_to_its_rollback(world, is_unfinished, status):
    old = PreviousOs("local-zfs:vm-107-disk-1", "16G", world.clock.now() - 3600)
    found = with_notes(vm({"unused0": old.volume}), replaced_systems=(old,))  # the storage lists another size
    rebuild = Rebuild(old.replaced_at, "scsi0", old.volume, was_running=True) if is_unfinished else None
    set_plan(
        world,
        plan_of(node_plan(Action.UNDO, node_facts(Verdict.HEALTHY, found, past=past(unfinished_rebuild=rebuild)))),
    )
    context = world.context(is_dry_run=True)

    undo.undo_rebuild(context, assume_yes=False)

    assert [outcome.status for outcome in context.result.outcomes] == [status]


def test_rebuild_that_the_plan_refuses_asks_nothing_and_leaves_the_report_to_the_pass(world):
    set_plan(world, plan_of(node_plan(Action.REPLACE, RUNNING).dropped(Problem("it has snapshots"))))
    reconcile = Mock()
    world.patch.setattr(workflow, "reconcile", reconcile)

    workflow.rebuild_vms(world.context(ask=lambda _: pytest.fail("there is nothing to confirm")), assume_yes=False)

    reconcile.assert_called_once()


def test_question_follows_the_warnings_and_the_reason_of_a_forced_rebuild(world):
    forced = RUNNING._replace(overridden_guards=(Guard("it has snapshots", "Delete them."),))
    plan = plan_of(node_plan(Action.REPLACE, forced, reason="forced with --force")).with_warnings([WARNING])

    question, shown = decline_rebuild(world, plan)

    assert question.startswith("Rebuild k3s-vm-pve1?")
    assert f"warning: {WARNING}" in shown
    assert "forced with --force" in shown
    assert "Apps that cannot move to another VM are down" in shown


def test_rebuild_of_a_stopped_vm_announces_no_downtime(world):
    _, shown = decline_rebuild(world, plan_of(node_plan(Action.REPLACE, stopped())))

    assert "Rebuilding k3s-vm-pve1 installs a fresh OS." in shown
    assert "Apps that cannot move" not in shown


def test_question_does_not_call_the_creation_of_a_missing_vm_a_rebuild(world):
    question, shown = decline_rebuild(world, plan_of(node_plan(Action.CREATE)))

    assert question.startswith("Continue?")
    assert "VM is absent" in shown
    assert "installs a fresh OS" not in shown
