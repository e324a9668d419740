"""A scheduled run postpones its watcher's alarm while it waits, while it is blocked, and when it ends."""

import threading
from unittest.mock import Mock

import pytest

from homelab.alerts import watched_run, watcher
from homelab.alerts.watched_run import LONGEST_BLOCK_S, WatchedRun
from homelab.errors import Failed
from support.clock import SteppingClock
from unit.contexts import context

CONTEXT = context(None)
PATIENCE_S = 60


@pytest.fixture
def postpone(monkeypatch):
    mock = Mock(spec=watcher.postpone)
    monkeypatch.setattr(watcher, "postpone", mock)
    return mock


def find_thread(known):
    (thread,) = (one for one in threading.enumerate() if one.name == "watcher" and one not in known)
    return thread


def test_short_run_postpones_only_at_its_end(postpone):
    run = WatchedRun(SteppingClock(), 2)

    with run.postponing(CONTEXT):
        run.sleep(5)
        postpone.assert_not_called()

    postpone.assert_called_once_with(CONTEXT, 2)


def test_run_postpones_while_it_waits_but_only_as_long_as_it_is_connected(postpone):
    run = WatchedRun(SteppingClock(), 2)
    postpone.side_effect = lambda *_: run.sleep(30)  # as a connection to a further host may

    run.sleep(30)
    with run.postponing(CONTEXT):
        run.sleep(30)
        assert postpone.call_count == 1
    run.sleep(30)

    assert postpone.call_count == 2


@pytest.mark.parametrize(("error", "count"), [(Failed("self-repair is paused"), 1), (KeyboardInterrupt(), 0)])
def test_run_that_fails_is_alive_but_an_interrupted_one_ends_at_once(postpone, error, count):
    with pytest.raises(type(error)), WatchedRun(SteppingClock(), 2).postponing(CONTEXT):
        raise error

    assert postpone.call_count == count


def test_blocking_transfer_is_covered_but_not_a_run_that_hangs_for_good(postpone, monkeypatch):
    monkeypatch.setattr(watched_run, "CHECK_EVERY_S", 0.01)
    clock = SteppingClock()
    was_postponed = threading.Event()
    postpone.side_effect = lambda *_: was_postponed.set()
    known = set(threading.enumerate())

    with WatchedRun(clock, 2).postponing(CONTEXT):
        thread = find_thread(known)
        clock.advance(18 * 60)
        assert was_postponed.wait(PATIENCE_S)

        clock.advance(LONGEST_BLOCK_S)
        thread.join(PATIENCE_S)
        assert not thread.is_alive()
