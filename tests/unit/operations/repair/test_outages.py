"""Which work on a VM counts as a repair, and since when the VM was down."""

import pytest

from homelab.model import DAY_S, Action, OutcomeKind, PowerHistory, Rebuild, Rule, TaskRow, Verdict
from homelab.model.downtime import Downtime
from homelab.operations.repair.outages import follow
from homelab.state.journal import DESTROYED, Journal
from homelab.state.records import repairs
from homelab.state.records.repairs import OUTAGE, OUTAGE_ENDED, OUTAGE_REPAIRED, Outage, Remedy, Symptom
from support.clock import SteppingClock
from unit.builders import NOW, agent_node, k3s_cluster, node_facts, node_plan, past, stopped, vm

NAME = "k3s-vm-pve1"
CLUSTER = k3s_cluster(agent_node(NAME, is_ready=False, not_ready_since=NOW - 90))
STARTED_IN_VAIN = Outage(NAME, Symptom.DOWN, NOW - 900, Remedy.START, NOW - 300)
STARTED, NEW_OS = OutcomeKind.STARTED, OutcomeKind.UNDOABLE


def down(action=Action.START, rule=None, **facts):
    return node_plan(action, stopped(past=past(), **facts), rule=rule)


def switched_off(kind):
    return PowerHistory(last_power_task=TaskRow("UPID:", kind, "107", "me@pam", 1, 2, "OK"))


def running(action=Action.KEEP, rule=None, uptime_s=3600, **facts):
    return node_plan(action, node_facts(Verdict.JOINING, vm(uptime_s=uptime_s), past=past(), **facts), rule=rule)


def half_rebuilt(*, is_scheduled):
    rebuild = Rebuild(NOW - 60, "scsi0", "local:vm-107-disk-0", was_running=True, keeps_values=is_scheduled)
    return node_plan(Action.FINISH, node_facts(Verdict.UNFINISHED, vm(), past=past(unfinished_rebuild=rebuild)))


def news(node, *kinds, earlier=None, is_back=True, k3s=CLUSTER):
    found = follow(node, kinds, earlier, k3s, None, is_back=is_back)
    return found and (found[0], found[1].symptom, found[1].remedy, NOW - found[1].since)


@pytest.mark.parametrize(
    ("node", "kind", "symptom", "remedy"),
    [
        (down(), STARTED, Symptom.DOWN, Remedy.START),
        (down(Action.REPLACE, Rule.BY_HAND), NEW_OS, Symptom.DOWN, Remedy.REBUILD),
        (down(Action.REPLACE, Rule.UNATTENDED_REPLACE), STARTED, Symptom.DOWN, Remedy.START),
        (running(is_hung=True), OutcomeKind.RESET, Symptom.HUNG, Remedy.RESTART),
        (running(is_silent=True), OutcomeKind.NEW_OS, Symptom.HUNG, Remedy.REBUILD),
        (running(), OutcomeKind.THAWED, Symptom.HUNG, Remedy.THAW),
        (running(), OutcomeKind.RESUMED, Symptom.DOWN, Remedy.START),
    ],
)
def test_work_that_brings_a_failed_vm_back_is_a_repair(node, kind, symptom, remedy):
    assert news(node, kind, OutcomeKind.OTHER) == (OUTAGE_REPAIRED, symptom, remedy, 90)
    assert news(node, kind, is_back=False) == (OUTAGE, symptom, remedy, 90)


def test_outage_begins_when_a_full_storage_pauses_the_vm():
    paused = node_plan(Action.NOTHING, node_facts(Verdict.UNKNOWN, vm(qmpstatus="io-error"), past=past()))

    assert news(paused, is_back=False) == (OUTAGE, Symptom.DOWN, Remedy.NONE, 90)


DELIBERATE = {
    "shut down in Proxmox": (down(Action.REPLACE, Rule.BY_HAND, power=switched_off("qmshutdown")), NEW_OS),
    "paused in Proxmox": (down(power=switched_off("qmpause")), STARTED),
    "stopped or restarted by a command": (down(downtime=Downtime(NOW - 60)), STARTED),
    "restored": (down(power=PowerHistory(is_freshly_restored=True)), STARTED),
    "renewed": (running(Action.REPLACE), NEW_OS),
    "renewal resumed": (half_rebuilt(is_scheduled=True), NEW_OS),
    "restarted for new settings": (running(), OutcomeKind.OTHER),
    "created": (node_plan(Action.CREATE), OutcomeKind.OTHER),
}


@pytest.mark.parametrize(("node", "kind"), DELIBERATE.values(), ids=DELIBERATE)
def test_deliberate_work_is_not_recorded(node, kind):
    assert news(node, kind) is None


def test_rebuild_on_request_is_no_repair_even_if_the_vm_was_down():
    assert news(down(Action.REPLACE, Rule.ASKED), NEW_OS) == (OUTAGE, Symptom.DOWN, Remedy.NONE, 90)


@pytest.mark.parametrize("node", [running(is_hung=True), half_rebuilt(is_scheduled=True)], ids=["stuck", "resumed"])
def test_rebuild_after_a_futile_start_counts_from_the_crash(node):
    assert news(node, NEW_OS, earlier=STARTED_IN_VAIN) == (OUTAGE_REPAIRED, Symptom.DOWN, Remedy.REBUILD, 900)


LATER = {
    "a slow boot": (running(), STARTED_IN_VAIN, OUTAGE_REPAIRED),
    "the owner has restarted it": (running(uptime_s=60), STARTED_IN_VAIN, OUTAGE_ENDED),
    "the owner has fixed it on the console": (running(), STARTED_IN_VAIN._replace(noted_at=NOW - 3000), OUTAGE_ENDED),
    "the owner's rebuild is resumed": (half_rebuilt(is_scheduled=False), STARTED_IN_VAIN, OUTAGE_ENDED),
    "it has recovered by itself": (running(), STARTED_IN_VAIN._replace(remedy=Remedy.NONE), OUTAGE_ENDED),
}


@pytest.mark.parametrize(("node", "earlier", "event"), LATER.values(), ids=LATER)
def test_vm_that_is_back_in_a_later_run_was_repaired_only_if_nobody_else_has_helped(node, earlier, event):
    assert news(node, earlier=earlier)[0] == event


@pytest.mark.parametrize("is_back", [False, True], ids=["not-ready", "its-node-is-still-ready"])
def test_outage_without_news_is_not_recorded_again(is_back):
    assert news(running(is_hung=True), earlier=STARTED_IN_VAIN, is_back=is_back) is None


def test_outage_begins_with_this_run_if_k3s_cannot_tell_and_the_last_news_is_old():
    forgotten = STARTED_IN_VAIN._replace(noted_at=NOW - 2 * DAY_S)

    assert news(down(), STARTED, earlier=forgotten, k3s=k3s_cluster())[3] == 0


def test_outage_is_read_as_it_was_written_unless_it_is_damaged_or_the_cluster_was_destroyed(tmp_path):
    path = tmp_path / "journal"
    clock = SteppingClock(STARTED_IN_VAIN.noted_at)
    repairs.record(Journal(path, clock), OUTAGE, STARTED_IN_VAIN)
    journal = Journal(path, clock)
    assert (repairs.find_open_outage(journal, NAME), repairs.find_last_repair(journal)) == (STARTED_IN_VAIN, None)

    repairs.record(journal, OUTAGE_REPAIRED, STARTED_IN_VAIN)
    assert (repairs.find_open_outage(journal, NAME), repairs.find_last_repair(journal)) == (None, STARTED_IN_VAIN)

    journal.note(DESTROYED)
    assert repairs.find_last_repair(journal) is None

    journal.note(OUTAGE_REPAIRED, vm=NAME, symptom="new")
    assert repairs.find_last_repair(journal) is None
