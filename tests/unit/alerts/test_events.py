"""How a notification words an outcome, and which outcomes have the same topic."""

import pytest

from homelab.alerts import events
from homelab.alerts.events import Event, describe, find_problem_topic, find_topic, trim
from homelab.errors import Problem
from homelab.model import Action, Outcome, OutcomeKind, Rule, Status, Verdict
from homelab.model.facts import PowerHistory, StartFailure
from unit.builders import NOW, futile_start, node_facts, node_plan, past, stopped, vm

STARTED = Outcome("pve1", Status.CHANGED, "started", "a detail", "Check it.", kind=OutcomeKind.STARTED)
NEW_OS = STARTED._replace(kind=OutcomeKind.NEW_OS)
THAWED = STARTED._replace(kind=OutcomeKind.THAWED)
RUNNING = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm()))
REPLACED = RUNNING._replace(action=Action.REPLACE, reason="its {disk} is broken")
WENT_DOWN = "k3s-vm-pve1 went down and was started"


def start(number=1, rule=Rule.UNATTENDED_START, **facts):
    return node_plan(Action.START, stopped(number, **facts), rule=rule)


def start_again(number, times):
    return start(number, past=past(unattended_starts=futile_start(NOW - 60) * times))


@pytest.mark.parametrize(
    ("plan", "event", "what", "why"),
    [
        (start(), Event.STARTED_AFTER_CRASH, WENT_DOWN, "It had crashed or shut itself down"),
        (
            start(power=PowerHistory(start_failure=StartFailure("no KVM", is_outside_vm=True))),
            Event.STARTED,
            WENT_DOWN,
            "It was off",
        ),
        (
            start(rule=Rule.POWER_CUT),
            Event.STARTED_AFTER_POWER_CUT,
            WENT_DOWN,
            "It was off, probably after a power cut or a reboot of its host",
        ),
        (
            start(power=PowerHistory(was_killed_for_memory=True)),
            Event.STARTED_AFTER_LACK_OF_MEMORY,
            WENT_DOWN,
            "It was killed because pve1 ran out of memory",
        ),
        (
            node_plan(Action.START, node_facts(Verdict.PAUSED, vm())),
            Event.RESUMED,
            "k3s-vm-pve1 was paused and was resumed",
            "It was paused",
        ),
        (
            start_again(1, times=2),
            Event.STARTED_AFTER_CRASH,
            WENT_DOWN,
            "It had crashed or shut itself down, and has gone down 3 times in 24 hours",
        ),
    ],
)
def test_start_is_told_with_why_the_vm_was_down_and_without_a_cure(plan, event, what, why):
    assert (find_topic(STARTED, plan).event, describe(STARTED, plan)) == (event, Problem(what, why))


@pytest.mark.parametrize(
    ("plan", "event", "why"),
    [
        (REPLACED._replace(rule=Rule.ASKED), Event.RENEWED, "It has a new OS from the latest image"),
        (REPLACED._replace(rule=Rule.STUCK), Event.REBUILT_WHEN_STUCK, "It has a new OS"),
        (REPLACED, Event.REBUILT, "It has a new OS, for this reason: its {disk} is broken"),
        (
            node_plan(Action.REPLACE, stopped()),
            Event.REBUILT_WHEN_DOWN,
            "It has a new OS, for this reason: VM is stopped",
        ),
    ],
)
def test_new_os_is_told_with_its_reason_and_keeps_its_cure(plan, event, why):
    assert (find_topic(NEW_OS, plan).event, *describe(NEW_OS, plan)[1:]) == (event, why, "Check it.")


def test_thaw_is_told_with_the_reason_of_the_outcome():
    assert describe(THAWED, RUNNING) == Problem("k3s-vm-pve1 was frozen and was thawed", "a detail")


@pytest.mark.parametrize(("plan", "what"), [(RUNNING, "k3s-vm-pve1: started"), (None, "started")])
def test_outcome_without_an_event_is_quoted(plan, what):
    assert find_topic(STARTED, plan).event is Event.OTHER
    assert describe(STARTED, plan) == Problem(what, "a detail", "Check it.")


@pytest.mark.parametrize(
    ("outcome", "first", "second", "is_same"),
    [
        (STARTED, start(1), start(2), True),
        (STARTED, start(1), start(2, rule=Rule.POWER_CUT), False),
        (STARTED, start(1, rule=Rule.GRACE), start(2, rule=Rule.POWER_CUT), True),
        (STARTED, start(1), start_again(2, times=1), False),
        (STARTED, start_again(1, times=1), start_again(2, times=3), True),
        (NEW_OS, REPLACED._replace(reason="off for 5m"), REPLACED._replace(reason="off for 2h 3m"), True),
        (NEW_OS, REPLACED._replace(reason="off for 5m"), REPLACED, False),
    ],
)
def test_vms_have_one_topic_if_the_same_has_happened_to_them(outcome, first, second, is_same):
    assert (find_topic(outcome, first) == find_topic(outcome, second)) is is_same


def test_events_with_the_same_words_keep_their_own_topics(monkeypatch):
    monkeypatch.setitem(events.WORDS, Event.STARTED_AFTER_POWER_CUT, events.WORDS[Event.STARTED_AFTER_CRASH])
    crashed = start()
    without_power = start(rule=Rule.POWER_CUT)

    assert describe(STARTED, crashed) == describe(STARTED, without_power)
    assert find_topic(STARTED, crashed) != find_topic(STARTED, without_power)


@pytest.mark.parametrize(
    ("first", "second", "is_same"),
    [
        (Problem("no backup", "the disk is full"), Problem("no log", "the disk is full"), True),
        (Problem("no backup", "the disk is full"), Problem("no backup", "the key is missing"), False),
        (Problem("NODE_2 is missing"), Problem("NODE_3 is missing"), True),
        (Problem("a typo"), Problem("a leftover"), False),
    ],
)
def test_warnings_have_one_topic_if_they_have_one_reason(first, second, is_same):
    assert (find_problem_topic(first) == find_problem_topic(second)) is is_same


@pytest.mark.parametrize(
    ("problem", "trimmed"),
    [
        (Problem("a leftover\nRun:\n  rm it"), Problem("a leftover", cure="Run:\n  rm it")),
        (Problem("it failed", "timed out; last seen: GET /", "Wait."), Problem("it failed", "timed out", "Wait.")),
        (Problem(""), Problem("")),
    ],
)
def test_problem_loses_its_last_request_and_has_its_hints_in_the_cure(problem, trimmed):
    assert trim(problem) == trimmed
