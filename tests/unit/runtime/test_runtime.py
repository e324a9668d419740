"""Polling backs off, checks once more at the deadline, and sleeps only through the clock."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from itertools import pairwise

import pytest

from homelab.errors import TimedOut
from homelab.runtime.clock import Backoff, SystemClock, Wait, handle_termination_signals, wait_for
from support.clock import SteppingClock


def looking(clock: SteppingClock, looks: list[float], becomes: float) -> Callable[[], str]:
    """Return a probe that reports `up` from the time `becomes`, and records each call."""

    def look() -> str:
        looks.append(clock.now())
        return "up" if clock.now() >= becomes else "starting"

    return look


def wait(clock: SteppingClock, look: Callable[[], str], timeout_s: float, pace: Backoff | None = None) -> str:
    return wait_for(
        look,
        lambda seen: seen == "up",
        Wait("VM 107 did not start", timeout_s, clock, "qm start 107", pace or Backoff()),
    )


def test_available_result_is_returned_without_waiting() -> None:
    clock, looks = SteppingClock(0), list[float]()

    assert wait(clock, looking(clock, looks, 0), 60) == "up"
    assert looks == [0]


def test_polling_interval_grows_up_to_its_maximum() -> None:
    clock, looks = SteppingClock(0), list[float]()

    wait(clock, looking(clock, looks, 10), 60, Backoff(first_s=1, longest_s=3))

    waits = [round(later - earlier, 3) for earlier, later in pairwise(looks)]
    assert waits == [1, 3, 3, 3]


def test_long_wait_polls_less_often() -> None:
    clock, looks = SteppingClock(0), list[float]()

    wait(clock, looking(clock, looks, 600), 3600, Backoff(first_s=0.5, longest_s=0.5))

    assert [later - earlier for earlier, later in pairwise(looks)] == [0.5] * 60 + [2] * 45 + [5] * 96


def test_result_at_the_deadline_is_still_seen() -> None:
    clock, looks = SteppingClock(0), list[float]()

    assert wait(clock, looking(clock, looks, 10), 10, Backoff(first_s=4, longest_s=4)) == "up"
    assert looks == [0, 4, 8, 10]


def test_timeout_reports_the_last_state_and_the_fix() -> None:
    clock, looks = SteppingClock(0), list[float]()

    with pytest.raises(TimedOut) as error:
        wait(clock, looking(clock, looks, 1000), 10)

    assert error.value.what == "VM 107 did not start"
    assert error.value.why == "timed out after 10s; last seen: starting"
    assert error.value.cure == "qm start 107"
    assert 10 <= clock.now() < 10.1


def test_clock_that_is_set_back_meanwhile_does_not_prolong_the_wait() -> None:
    class SetBack(SteppingClock):
        def now(self) -> float:
            return super().now() - 7200 * (len(looks) > 1)

    clock, looks = SetBack(10_000), list[float]()

    def look() -> str:
        looks.append(0)
        return "starting"

    with pytest.raises(TimedOut):
        wait(clock, look, 10, Backoff(first_s=2, longest_s=2))

    assert len(looks) == 6


def test_poll_that_outlasts_the_timeout_is_repeated_once() -> None:
    clock = SteppingClock(0)
    looks: list[str] = []

    def slow_look() -> str:
        looks.append("look")
        clock.advance(30)
        return "starting"

    with pytest.raises(TimedOut):
        wait(clock, slow_look, 10)

    assert len(looks) == 2


def test_real_clock_advances_with_real_time() -> None:
    clock = SystemClock()
    before = time.time()

    clock.sleep(0.01)

    assert before + 0.009 < clock.now() <= time.time()


@pytest.mark.parametrize(("handler", "interruptions"), [(signal.SIG_DFL, 1), (signal.SIG_IGN, 0)], ids=["tty", "nohup"])
def test_closed_terminal_counts_as_one_ctrl_c_although_it_signals_twice(handler, interruptions) -> None:
    previous = signal.signal(signal.SIGHUP, handler)
    count = 0
    try:
        with handle_termination_signals():
            for _ in range(2):
                try:
                    signal.raise_signal(signal.SIGHUP)
                except KeyboardInterrupt:
                    count += 1
        assert (count, signal.getsignal(signal.SIGHUP)) == (interruptions, handler)
    finally:
        signal.signal(signal.SIGHUP, previous)


def test_background_job_ignores_ctrl_c_but_still_stops_on_sigterm() -> None:
    previous = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        with handle_termination_signals():
            assert signal.getsignal(signal.SIGINT) is signal.SIG_IGN
            with pytest.raises(KeyboardInterrupt):
                signal.raise_signal(signal.SIGTERM)
    finally:
        signal.signal(signal.SIGINT, previous)
