"""Checks who is asked what, on a real terminal and without one."""

import os
import sys
from contextlib import nullcontext

import pytest

from homelab.context.prompts import Countdown, Prompter, Question, TypedName, WithoutTerminal
from homelab.errors import CannotBegin
from homelab.report import Report
from support.clock import START, SteppingClock
from support.terminal import terminal

TYPE_THE_NAME = TypedName("Type its name", "vm-1", CannotBegin("not deleted", "", "Add --yes."))


def confirm(confirmation, typed, **flags):
    """Return the decision and the screen. If `typed` is None, there is no terminal."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdin", None)
        with nullcontext() if typed is None else terminal(typed, patch) as screen:
            decision = Prompter(Report(**flags)).confirm(confirmation)
    return decision, screen.text if screen else ""


@pytest.mark.parametrize("rule", WithoutTerminal)
@pytest.mark.parametrize(
    ("typed", "expected"), [("y\n", True), (" YES \n", True), ("\n", False), ("ye\n", False), ("", False)]
)
def test_question_on_a_terminal_needs_a_yes(rule, typed, expected):
    decision, shown = confirm(Question("Upgrade?", rule), typed)

    assert (decision, shown.strip()) == (expected, "Upgrade? [y/N]")


def test_question_without_a_terminal_follows_its_rule():
    assert confirm(Question("Upgrade?", WithoutTerminal.PROCEED), None) == (True, "")
    assert confirm(Question("Upgrade?", WithoutTerminal.DECLINE), None) == (False, "")


@pytest.mark.parametrize("confirmation", [Question("Upgrade?"), TYPE_THE_NAME])
def test_required_answer_without_a_terminal_is_an_error_that_names_yes(confirmation):
    with pytest.raises(CannotBegin) as raised:
        confirm(confirmation, None)

    assert "--yes" in raised.value.cure


@pytest.mark.parametrize("flag", ["is_json", "is_quiet", "is_cron"])
def test_script_that_inherits_a_terminal_gets_no_optional_question_and_no_countdown(flag):
    assert confirm(Question("Restart?", WithoutTerminal.DECLINE), "y\n", **{flag: True}) == (False, "")
    assert confirm(Countdown("Starting", SteppingClock()), "n\n", **{flag: True}) == (True, "")


@pytest.mark.parametrize(("typed", "expected"), [("vm-1\n", True), (" vm-1 \n", True), ("y\n", False), ("", False)])
def test_typed_name_must_match(typed, expected):
    assert confirm(TYPE_THE_NAME, typed)[0] is expected


@pytest.mark.parametrize(("typed", "expected"), [("\n", True), ("n\n", False), ("", False)])
def test_default_of_yes_is_chosen_by_enter_but_not_by_the_end_of_input(typed, expected):
    with pytest.MonkeyPatch.context() as patch, terminal(typed, patch) as screen:
        assert Prompter(Report()).agreed((), "Edit .env?", default=True) is expected

    assert "[Y/n]" in screen.text


@pytest.mark.parametrize(("notes", "start"), [([], "It hangs."), (["Hello."], "Hello.\n\nIt hangs.")])
def test_question_is_set_off_only_from_earlier_output(notes, start):
    report = Report()
    with pytest.MonkeyPatch.context() as patch, terminal("y\n", patch) as screen:
        for note in notes:
            report.note(note)
        Prompter(report).agreed(["It hangs."], "Restart it?")

    assert screen.text.startswith(start)


def test_passphrase_keeps_its_spaces():
    with pytest.MonkeyPatch.context() as patch, terminal(" two words \n", patch):
        assert Prompter(Report()).passphrase("Passphrase") == " two words "


@pytest.mark.parametrize(
    ("typed", "expected", "waited_s"),
    [("", True, 10), ("\n", True, 0), ("y\n", True, 0), ("no\n", False, 0), ("stop\n", False, 0), (None, True, 0)],
)
def test_countdown_waits_ten_seconds_on_a_terminal_unless_it_is_answered(typed, expected, waited_s):
    clock = SteppingClock()

    decision, _ = confirm(Countdown("Starting", clock), typed)

    assert (decision, clock.now() - START) == (expected, waited_s)


@pytest.mark.parametrize(("columns", "offers_enter"), [(80, True), (60, False)])
def test_countdown_fits_one_row_so_that_it_can_be_redrawn(monkeypatch, columns, offers_enter):
    monkeypatch.setenv("COLUMNS", str(columns))

    _, shown = confirm(Countdown("Rebuilding", SteppingClock()), "")

    assert max(map(len, shown.splitlines())) < columns
    assert ("Enter" in shown, "Ctrl-C" in shown) == (offers_enter, True)


def test_background_job_does_not_read_the_terminal(monkeypatch):
    monkeypatch.setattr(os, "tcgetpgrp", lambda _: os.getpgrp() + 1)

    assert confirm(Countdown("Starting", SteppingClock()), "n\n") == (True, "")
