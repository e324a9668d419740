"""Which unfinished work a run resumes, and which it leaves alone."""

import pytest

from homelab.model import Action, Guard, PreservedSettings, Rule, Verdict
from homelab.model.settings import Operation, VmOption
from support.changes import replace
from unit.builders import LONG_UP, NOW, STOPPED, k3s_cluster, k3s_node, node_config, node_facts, past, stopped, vm
from unit.planning.situations import (
    DATA_DISK,
    K3S_DOWN,
    NEW_OS_DISK,
    SCHEDULED,
    asking,
    decide,
    half_rebuilt,
    running,
)

DUE = running(past=past(is_moving_data_for_rebuild=True))
READY = k3s_cluster(k3s_node("k3s-vm-pve1"))
NOT_READY = k3s_cluster(k3s_node("k3s-vm-pve1", is_ready=False))


@pytest.mark.parametrize(
    ("node", "action"),
    [
        pytest.param(DUE, Action.REPLACE, id="its data has moved"),
        pytest.param(half_rebuilt(is_due=True), Action.REPLACE, id="the rebuild has not swapped the disk"),
        pytest.param(half_rebuilt(NEW_OS_DISK, is_due=True), Action.FINISH, id="it has its new OS"),
        pytest.param(DUE._replace(verdict=Verdict.UNKNOWN), Action.NOTHING, id="its data disk is in doubt"),
        pytest.param(DUE._replace(is_changeable=False), Action.KEEP, id="its guards were not assessed"),
        pytest.param(DUE._replace(guards=(Guard("it has snapshots", ""),)), Action.KEEP, id="guarded since"),
        pytest.param(DUE._replace(vm=vm({"tags": "homelab-keep"})), Action.KEEP, id="tagged since"),
    ],
)
def test_running_vm_whose_data_was_moved_for_a_rebuild(node, action):
    assert decide(node).action is action


def test_vm_that_has_stopped_since_its_data_was_moved_follows_the_rules_for_stopped_vms():
    decided = decide(stopped(is_changeable=True, past=past(is_moving_data_for_rebuild=True)), request=SCHEDULED)

    assert (decided.action, decided.rule) == (Action.START, Rule.UNATTENDED_START)


def test_rebuild_that_is_requested_again_after_the_data_was_moved_counts_as_a_request():
    assert decide(DUE, request=asking(Operation.REBUILD)).rule is Rule.ASKED


@pytest.mark.parametrize(
    ("node", "k3s", "action"),
    [
        pytest.param(half_rebuilt(NEW_OS_DISK), NOT_READY, Action.FINISH, id="nothing to copy"),
        pytest.param(half_rebuilt(NEW_OS_DISK, copies_data=True), NOT_READY, Action.REPLACE, id="k3s data to copy"),
        pytest.param(
            half_rebuilt(NEW_OS_DISK | DATA_DISK, copies_data=True), NOT_READY, Action.FINISH, id="k3s data is copied"
        ),
        pytest.param(
            half_rebuilt(NEW_OS_DISK | DATA_DISK, copies_host_paths=True),
            READY,
            Action.REPLACE,
            id="hostPaths to copy, although the node is Ready",
        ),
        pytest.param(half_rebuilt(copies_data=True), NOT_READY, Action.REPLACE, id="the old OS is still broken"),
        pytest.param(half_rebuilt(copies_data=True), READY, Action.FINISH, id="someone has repaired the old OS"),
    ],
)
def test_interrupted_rebuild_is_repeated_only_while_it_has_to_copy_from_the_old_disk(node, k3s, action):
    assert decide(node, k3s=k3s).action is action


@pytest.mark.parametrize(
    ("verdict", "action"),
    [
        pytest.param(Verdict.UNFINISHED, Action.NOTHING, id="unfinished"),
        pytest.param(Verdict.JOINING, Action.KEEP, id="no longer tagged as unfinished"),
    ],
)
def test_claim_of_another_machine_holds_only_an_unfinished_vm(verdict, action):
    assert decide(running(None, verdict, past=past(claimed_by="laptop until noon"))).action is action


@pytest.mark.parametrize(
    ("status", "action"),
    [pytest.param(STOPPED, Action.NOTHING, id="off, so it stays off"), pytest.param({}, Action.FINISH, id="running")],
)
def test_unfinished_vm_with_the_tag_homelab_keep(status, action):
    found = vm({"tags": "homelab-unfinished;homelab-keep"}, **status)
    node = node_facts(Verdict.UNFINISHED, found, power=replace(LONG_UP, has_never_run=True))

    assert decide(node).action is action


def test_vm_that_never_ran_is_finished_if_its_own_options_forbid_deleting_it():
    node = node_facts(
        Verdict.UNFINISHED,
        vm({"protection": "1"}, **STOPPED),
        config=node_config(options=(VmOption("protection", "1", "VM_OPTIONS"),)),
        power=replace(LONG_UP, has_never_run=True),
        guards=(Guard("its protection is on", ""),),
    )

    assert decide(node).action is Action.FINISH


@pytest.mark.parametrize(
    ("history", "action"),
    [
        pytest.param(past(), Action.NOTHING, id="someone else deleted it"),
        pytest.param(past(replacing=PreservedSettings(107)), Action.CREATE, id="homelab deleted it to replace it"),
    ],
)
def test_schedule_creates_a_vm_while_k3s_is_down_only_to_finish_a_replacement(history, action):
    assert decide(node_facts(Verdict.ABSENT, past=history), request=SCHEDULED, k3s=K3S_DOWN).action is action


@pytest.mark.parametrize(
    ("node", "reason"),
    [
        pytest.param(stopped(), "the k3s servers that it needs are stopped on purpose", id="an agent"),
        pytest.param(stopped(stopped_at=NOW, reason="stopped on purpose"), "stopped on purpose", id="such a server"),
    ],
)
def test_vm_stays_off_while_the_servers_are_stopped_on_purpose(node, reason):
    decided = decide(node, k3s=K3S_DOWN._replace(is_stopped_on_purpose=True))

    assert (decided.is_write, decided.reason) == (False, reason)
