"""Rebuilds that cannot go on, and the undo of one that is unfinished."""

from unittest.mock import Mock

import pytest

from homelab.errors import RESUME_CURE, NodeFailed, Problem
from homelab.health_checker.risks import RiskAssessor
from homelab.model import TAG_UNFINISHED, Action, DataMigration, Guard, ImageOnNode, PreviousOs, Rule, Status, Verdict
from homelab.vm_manager.rebuild import single_disk
from homelab.vm_manager.rebuild import workflow as rebuild_workflow
from homelab.vm_manager.rebuild.disk_swap import HalfRebuilt
from homelab.vm_manager.rebuild.workflow import RebuildWorkflow
from homelab.vm_manager.start import VmStarter
from unit.builders import SPEC, STOPPED, vm
from unit.contexts import context
from unit.vm_manager.one_vm import (
    NEW_OS,
    OLD_OS,
    REBUILD,
    SWAPPED,
    TITLE,
    OneVm,
    fake_k3s,
    noted,
    plan_for,
    remove_hazards,
)

UNFINISHED = {"tags": f"homelab;{TAG_UNFINISHED}"}
NO_BRIDGE = NodeFailed("cannot use vmbr9", "it does not exist")


@pytest.fixture(autouse=True)
def guards(monkeypatch):
    """The guards against the rebuild. There are none unless a test adds them, and no hazards either."""
    applicable = []
    remove_hazards(monkeypatch)
    monkeypatch.setattr(RiskAssessor, "reasons_against_rebuilding", lambda *_, **__: tuple(applicable))
    return applicable


def workflow(pve, k3s=None, *, error=None):
    """Return a workflow. With `error`, it gets neither an image nor a specification for the new OS."""
    creator = Mock()
    creator.images.ensure.side_effect = [error or ImageOnNode("local:import/noble.qcow2", needs_root=False)]
    creator.spec.side_effect = [error or SPEC]
    run = context(pve)
    return RebuildWorkflow(run, k3s or fake_k3s(), creator, VmStarter(run, Mock(), Mock()))


def test_undo_of_an_unfinished_rebuild_as_a_new_node_boots_the_old_os_and_keeps_the_new_disk():
    found = noted(vm({**SWAPPED, **UNFINISHED}, **STOPPED), unfinished_rebuild=REBUILD._replace(boot_id="boot-1"))
    pve = OneVm(found)

    result = workflow(pve).undo(plan_for(found, Action.UNDO, Verdict.UNFINISHED))

    assert result.outcomes[0].what == f"{TITLE} is back on its previous OS"
    assert (result.running.config.volume("scsi0"), result.running.config.unused_volumes) == (OLD_OS, {NEW_OS})
    assert pve.events == ["start"]


def test_undo_is_refused_if_the_previous_disk_no_longer_exists():
    pve = OneVm(vm())

    with pytest.raises(NodeFailed, match="its previous OS disk no longer exists"):
        workflow(pve).undo(plan_for(vm(), Action.UNDO))

    assert (pve.values, pve.events) == (vm().config.values, [])


def test_resumed_rebuild_that_fails_before_the_swap_is_cancelled_and_the_vm_is_started():
    found = noted(vm(UNFINISHED, **STOPPED), unfinished_rebuild=REBUILD)
    pve = OneVm(found)

    result = workflow(pve, error=NO_BRIDGE).finish(plan_for(found, Action.FINISH, Verdict.UNFINISHED), REBUILD)

    assert result.outcomes[0].what == f"{TITLE} started (not rebuilt, because {NO_BRIDGE})"
    assert (pve.record.unfinished_rebuild, pve.record.tags, pve.events) == (None, {"homelab"}, ["start"])


def test_resumed_rebuild_that_fails_after_the_swap_is_left_to_the_next_run():
    found = noted(vm({**SWAPPED, **UNFINISHED}, **STOPPED), unfinished_rebuild=REBUILD)
    pve = OneVm(found)

    with pytest.raises(HalfRebuilt) as failure:
        workflow(pve, error=NO_BRIDGE).finish(plan_for(found, Action.FINISH, Verdict.UNFINISHED), REBUILD)

    assert failure.value.problem == (f"the rebuild of {TITLE} is unfinished", str(NO_BRIDGE), RESUME_CURE)
    assert (pve.values, pve.events) == (found.config.values, [])


def test_stuck_vm_that_has_become_ready_since_the_plan_keeps_its_os():
    pve = OneVm(vm())

    (outcome,) = workflow(pve).replace(plan_for(vm(), Action.REPLACE)._replace(rule=Rule.STUCK)).outcomes

    assert (outcome.status, outcome.why) == (Status.FAILED, "it no longer seems to be stuck")
    assert (pve.values, pve.events) == (vm().config.values, [])


def test_vm_is_not_stopped_to_become_a_new_node_if_k3s_no_longer_answers():
    pve = OneVm(vm())
    k3s = fake_k3s(problem=Problem("cannot reach k3s", "no route"))
    k3s.servers.boot_id.return_value = "boot-1"

    (outcome,) = workflow(pve, k3s).replace(plan_for(vm(), Action.REPLACE)).outcomes

    assert (outcome.status, outcome.why) == (Status.FAILED, "cannot reach k3s: no route")
    assert (pve.record.unfinished_rebuild, pve.events) == (None, [])
    k3s.changes.remove.assert_not_called()


@pytest.mark.parametrize(
    ("guard", "suggests_force"),
    [(Guard("it has volumes", "", protects_data=True), True), (Guard("etcd needs it", "", protects_k3s=True), False)],
    ids=["data", "etcd"],
)
def test_failed_copy_suggests_a_new_node_only_if_the_cluster_can_spare_the_old_one(guards, guard, suggests_force):
    guards.append(guard)
    node = plan_for(vm(), Action.REPLACE, data_migration=DataMigration.FROM_OLD_DISK)

    (outcome,) = workflow(OneVm(vm()), error=NO_BRIDGE).replace(node).outcomes

    assert outcome.status is Status.FAILED
    assert ("--force" in outcome.cure) is suggests_force


def assert_os_is_kept(pve, result, why):
    (outcome,) = result.outcomes
    assert outcome.status is Status.FAILED
    assert why in outcome.why
    assert (pve.record.unfinished_rebuild, pve.events) == (None, [])


def test_vm_keeps_its_os_if_a_guard_has_arisen_since_the_plan(guards):
    guards.append(Guard("it has volumes", "", protects_data=True))
    pve = OneVm(vm())

    assert_os_is_kept(pve, workflow(pve).replace(plan_for(vm(), Action.REPLACE)), "it has volumes")


def test_single_disk_vm_keeps_its_os_until_its_data_is_safe(monkeypatch):
    monkeypatch.setattr(single_disk.SingleDiskMigrator, "prepare", Mock(side_effect=NodeFailed("rsync failed")))
    pve = OneVm(vm())
    node = plan_for(vm(), Action.REPLACE, data_migration=DataMigration.LIVE)

    assert_os_is_kept(pve, workflow(pve).replace(node), "rsync failed")


def test_vm_keeps_its_os_if_it_could_not_join_again(monkeypatch):
    monkeypatch.setattr(rebuild_workflow, "check_replaceable", Mock(side_effect=NodeFailed("no server responds")))
    pve = OneVm(vm())

    assert_os_is_kept(pve, workflow(pve).replace(plan_for(vm(), Action.REPLACE)), "no server responds")


def test_running_vm_is_not_shut_down_on_a_host_that_cannot_start_vms():
    pve = OneVm(vm())
    rebuilds = workflow(pve)
    rebuilds.creator.probe_host.side_effect = NodeFailed("KVM is not available")

    assert_os_is_kept(pve, rebuilds.replace(plan_for(vm(), Action.REPLACE)), "KVM is not available")


def test_undo_does_not_boot_another_disk_that_has_the_name_of_the_previous_one():
    found = noted(vm(SWAPPED), replaced_systems=(PreviousOs(OLD_OS, "16G", REBUILD.started_at),))
    pve = OneVm(found)

    assert_os_is_kept(pve, workflow(pve).undo(plan_for(found, Action.UNDO)), f"its previous OS disk was {OLD_OS}, but")


def test_vm_that_recovers_at_its_last_start_is_not_rebuilt():
    pve = OneVm(vm(**STOPPED))
    rebuilds = workflow(pve)
    rebuilds.starter = Mock(VmStarter)

    result = rebuilds.replace(plan_for(pve.vm(), Action.REPLACE, Verdict.STOPPED)._replace(tries_start_first=True))

    assert (result, pve.record.unfinished_rebuild) == (rebuilds.starter.start_once_more.return_value, None)


def test_vm_keeps_its_os_while_the_name_of_the_new_disk_would_break_its_replication(monkeypatch):
    monkeypatch.setattr(
        rebuild_workflow, "free_next_disk_name", Mock(side_effect=NodeFailed("a replica has that name"))
    )
    pve = OneVm(vm())

    assert_os_is_kept(pve, workflow(pve).replace(plan_for(vm(), Action.REPLACE)), "a replica has that name")


def test_undo_that_was_interrupted_after_the_swap_is_finished_and_not_reversed():
    undo = REBUILD._replace(installs_new_os=False)
    pve = OneVm(noted(vm({**SWAPPED, **UNFINISHED}, **STOPPED), unfinished_rebuild=undo))

    workflow(pve).finish(plan_for(pve.vm(), Action.FINISH, Verdict.UNFINISHED), undo)

    assert (pve.vm_config().volume("scsi0"), pve.events) == (NEW_OS, ["start"])
