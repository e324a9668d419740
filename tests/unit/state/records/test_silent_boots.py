"""What the journal says about a VM that has not responded since the schedule started it."""

import pytest

from homelab.model.history import BootCause
from homelab.state import vm_notes
from homelab.state.journal import Journal
from homelab.state.records import hangs, silent_boots
from support.clock import SteppingClock
from unit.builders import vm

START, RESTART, OTHER, ROLLBACK = BootCause
FAILURE = "the setup script failed"


def play(tmp_path, steps, uptime_steps):
    """Take one step every ten minutes, and read the journal for a VM that booted this many steps before the end."""
    clock = SteppingClock()
    journal = Journal(tmp_path / "journal", clock)
    notes = {}
    actions = {
        "crash": lambda: silent_boots.record_boot(journal, vm(), START, follows_crash=True),
        "restart": lambda: silent_boots.record_boot(journal, vm(), RESTART, follows_crash=True),
        "resume": lambda: silent_boots.record_resumed_restart(journal, vm()),
        "answer": lambda: silent_boots.record_answer(journal, vm()),
        "announce": lambda: silent_boots.record_announcement(journal, vm(), is_valid=True),
        "withdraw": lambda: silent_boots.record_announcement(journal, vm(), is_valid=False),
        "busy": lambda: silent_boots.record_busy_disks(journal, vm()),
        "rebuild": lambda: notes.update(description=f"homelab: replaced {vm_notes.format_time(clock.now())}"),
        "old-restart": lambda: hangs.record_restart(journal, vm()),
        "hang": lambda: hangs.record_state(journal, vm(), is_hung=True),
        "fail": lambda: silent_boots.record_rebuild_failure(journal, vm(), FAILURE, has_new_os_started=True),
        "fail-early": lambda: silent_boots.record_rebuild_failure(journal, vm(), FAILURE, has_new_os_started=False),
        "old-fail": lambda: journal.note("rebuild-failed", uuid=vm().config.uuid, what=FAILURE),
        "rollback": lambda: silent_boots.record_rollback(journal, vm()),
        "wait": lambda: None,
    }
    for step in steps.split():
        actions[step]()
        clock.advance(600)
    return silent_boots.read(Journal(tmp_path / "journal", clock), vm(notes, uptime_s=600 * uptime_steps - 30))


@pytest.mark.parametrize(
    ("steps", "failure"),
    [("restart rebuild fail", "the setup script failed"), ("rebuild fail restart rebuild", ""), ("restart", "")],
)
def test_failure_is_remembered_only_until_the_next_rebuild(tmp_path, steps, failure):
    assert play(tmp_path, steps, 1).rebuild_failure == failure


@pytest.mark.parametrize(("step", "has_started"), [("fail", True), ("fail-early", False), ("old-fail", True)])
def test_failure_says_whether_the_new_os_had_started(tmp_path, step, has_started):
    boot = play(tmp_path, f"restart rebuild {step}", 1)

    assert (boot.rebuild_failure, boot.has_new_os_started) == (FAILURE, has_started)


@pytest.mark.parametrize(
    ("steps", "hours"),
    [
        *((f"restart {'rollback ' * count}", hours) for count, hours in enumerate((1, 2, 4, 8, 16, 24, 24), start=1)),
        pytest.param("restart rollback restart rollback", 2, id="restart-is-no-sign-of-life"),
        pytest.param("restart rollback answer restart rollback", 1, id="responded-in-between"),
    ],
)
def test_pause_doubles_up_to_a_day_and_ends_with_the_usual_notice(tmp_path, steps, hours):
    boot = play(tmp_path, steps, 1)

    assert boot.retry_at - boot.booted_at == pytest.approx(3600 * hours, abs=60)
    assert boot.retry_at - boot.announced_at == silent_boots.NOTICE_S


@pytest.mark.parametrize(
    ("steps", "uptime_steps", "cause", "flags"),
    [
        pytest.param("old-restart", 1, OTHER, "", id="journal-of-an-earlier-version"),
        pytest.param("crash", 1, START, "crash", id="started"),
        pytest.param("crash answer", 2, OTHER, "", id="responded"),
        pytest.param("crash wait", 1, OTHER, "", id="started-again-by-someone"),
        pytest.param("crash restart", 1, RESTART, "crash restart", id="restarted"),
        pytest.param("crash restart", 2, START, "crash", id="killed-before-the-shutdown"),
        pytest.param("crash restart resume", 1, RESTART, "crash restart", id="killed-after-the-shutdown"),
        pytest.param("restart answer resume", 1, OTHER, "", id="restart-of-the-owner-was-interrupted"),
        pytest.param("restart wait", 1, OTHER, "restart", id="restarted-again-by-someone"),
        pytest.param("restart announce", 2, RESTART, "crash restart announced", id="announced"),
        pytest.param("restart announce withdraw", 3, RESTART, "crash restart", id="withdrawn"),
        pytest.param("restart announce restart", 1, RESTART, "crash restart", id="announced-for-an-earlier-boot"),
        pytest.param("restart announce answer", 3, OTHER, "", id="responded-after-the-announcement"),
        pytest.param("restart rebuild wait", 1, OTHER, "crash restart rebuild", id="rolled-back-by-another"),
        pytest.param("restart rebuild rollback", 1, ROLLBACK, "crash restart rebuild announced", id="rolled-back"),
        pytest.param("restart rebuild rollback withdraw", 2, ROLLBACK, "crash restart rebuild", id="retry-held-back"),
        pytest.param("restart rollback rebuild", 2, ROLLBACK, "crash restart rebuild announced", id="retry-was-killed"),
        pytest.param("restart rebuild rollback answer", 2, OTHER, "", id="responded-after-the-rollback"),
        pytest.param("rebuild rollback", 1, OTHER, "", id="renewal-was-rolled-back"),
        pytest.param("restart rebuild", 2, RESTART, "crash restart", id="rebuild-was-killed-before-the-shutdown"),
        pytest.param("rebuild restart", 1, RESTART, "crash restart", id="rebuilt-before"),
    ],
)
def test_entries_count_only_for_their_boot_and_until_the_vm_responds(tmp_path, steps, uptime_steps, cause, flags):
    boot = play(tmp_path, steps, uptime_steps)

    found = {
        "crash": boot.follows_crash,
        "restart": boot.has_failed_restart,
        "rebuild": boot.has_failed_rebuild,
        "announced": boot.announced_at,
    }
    assert (boot.cause, [name for name, value in found.items() if value]) == (cause, flags.split())


@pytest.mark.parametrize(
    ("steps", "uptime_steps", "is_busy"),
    [
        pytest.param("crash busy", 2, True, id="seen-by-the-last-run"),
        pytest.param("crash busy wait wait wait", 5, False, id="seen-long-ago"),
        pytest.param("crash busy wait", 1, False, id="seen-in-an-earlier-boot"),
        pytest.param("restart busy announce", 3, False, id="idle-since"),
        pytest.param("crash busy answer", 3, False, id="responded"),
    ],
)
def test_disks_count_as_busy_only_while_that_is_the_latest_news(tmp_path, steps, uptime_steps, is_busy):
    assert play(tmp_path, steps, uptime_steps).has_busy_disks is is_busy


@pytest.mark.parametrize(("uptime_steps", "silent_for_s"), [(2, 1170), (1000, 600 + silent_boots.UNNOTICED_S)])
def test_silence_counts_from_the_start_unless_the_vm_hung_much_later(tmp_path, uptime_steps, silent_for_s):
    assert play(tmp_path, "hang", uptime_steps).silent_for_s == pytest.approx(silent_for_s, abs=1)
