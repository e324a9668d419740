"""What a command does when another run holds the lock of the state directory."""

import pytest

from homelab.context.state_lock import lock_state_dir
from homelab.errors import Locked
from homelab.model.settings import Request
from homelab.report import Report
from homelab.state.directory import read_lock_holder
from support.clock import START, SteppingClock

MANUAL = Request()
CRON = Request(is_unattended=True)
FREQUENT = Request(is_unattended=True, is_frequent=True)


def test_command_on_a_terminal_gets_the_lock_when_the_scheduled_run_ends(tmp_path):
    clock = SteppingClock()
    clock.subscribe(lock_state_dir(tmp_path, CRON, clock, Report()).close)

    with lock_state_dir(tmp_path, MANUAL, clock, Report(ask=input)):
        assert read_lock_holder(tmp_path).endswith("UTC")


@pytest.mark.parametrize(
    ("holder", "second", "ask", "waited_s"),
    [(CRON, MANUAL, input, 300), (CRON, MANUAL, None, 0), (MANUAL, MANUAL, input, 0), (CRON, CRON, input, 0)],
)
def test_only_a_manual_command_waits_and_only_for_a_scheduled_run(tmp_path, holder, second, ask, waited_s):
    clock = SteppingClock()

    with lock_state_dir(tmp_path, holder, clock, Report()), pytest.raises(Locked):
        lock_state_dir(tmp_path, second, clock, Report(ask=ask))

    assert clock.now() - START == waited_s


@pytest.mark.parametrize(
    ("second", "minutes", "is_reported"),
    [(CRON, 5, False), (CRON, 30, True), (FREQUENT, 29, False), (FREQUENT, 30, True)],
)
def test_schedule_reports_only_a_lock_that_is_held_for_long(tmp_path, second, minutes, is_reported):
    report = Report(is_cron=True)

    with lock_state_dir(tmp_path, MANUAL, SteppingClock(), Report()):
        code = report.exit_code_of(
            lambda: lock_state_dir(tmp_path, second, SteppingClock(START + 60 * minutes), report)
        )

    assert (code, bool(report.printed)) == (4, is_reported)
    assert report.result.is_excused is not is_reported
