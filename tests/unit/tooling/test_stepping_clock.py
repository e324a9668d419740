"""The test clock advances only during sleeps, notifies all listeners and is shared by every thread."""

from __future__ import annotations

import threading

import pytest

from homelab.runtime.clock import start_thread
from support.clock import SteppingClock


def test_without_a_sleep_no_time_passes() -> None:
    clock = SteppingClock(1000.0)

    assert [clock.now(), clock.now()] == [1000.0, 1000.0]


def test_sleep_advances_time_immediately_and_notifies_listeners_in_order() -> None:
    clock = SteppingClock(1000.0)
    seen: list[tuple[str, float]] = []
    clock.subscribe(lambda: seen.append(("first", clock.now())))
    clock.subscribe(lambda: seen.append(("second", clock.now())))

    clock.sleep(2.5)
    clock.advance(1)

    assert seen == [("first", 1002.5), ("second", 1002.5), ("first", 1003.5), ("second", 1003.5)]


def test_a_listener_may_move_the_time_again() -> None:
    clock = SteppingClock(0.0)

    def hurry() -> None:
        if clock.now() < 3:
            clock.sleep(1)

    clock.subscribe(hurry)
    clock.sleep(1)

    assert clock.now() == 3.0


def test_sleeps_of_many_threads_add_up() -> None:
    clock = SteppingClock(0.0)

    def sleep_often() -> None:
        for _ in range(200):
            clock.sleep(1)

    threads = [threading.Thread(target=sleep_often) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert clock.now() == 800.0


def test_time_does_not_go_back() -> None:
    with pytest.raises(ValueError, match="go back"):
        SteppingClock().sleep(-1)


def test_no_time_passes_while_another_thread_of_the_tool_works() -> None:
    clock, seen, begun = SteppingClock(1000.0), [], threading.Event()

    def work() -> None:
        begun.wait()
        sum(range(200_000))
        seen.append(clock.now())

    ended = start_thread(work, "work")
    begun.set()
    while not seen:
        clock.sleep(1)
    ended.wait()

    assert seen == [1000.0]


def test_time_passes_while_another_thread_of_the_tool_is_blocked() -> None:
    clock, released = SteppingClock(1000.0), threading.Event()
    ended = start_thread(released.wait, "blocked")

    clock.sleep(5)
    released.set()
    ended.wait()

    assert clock.now() == 1005.0
