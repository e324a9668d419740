"""The emulator's clock: scaled real time, time shared with a test, and the instant simulation of the past."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import Future

import pytest

from pvelab.clock import LabClock
from support.clock import SteppingClock


def test_pace_scales_simulated_time_to_real_time() -> None:
    async def story() -> float:
        clock = LabClock(asyncio.get_running_loop(), pace=0.01)
        done = asyncio.Event()
        began = time.monotonic()
        clock.after(1.0, done.set)
        await asyncio.wait_for(done.wait(), timeout=1)
        return time.monotonic() - began

    assert 0.009 < asyncio.run(story()) < 0.8


def test_shared_clock_runs_due_events_in_order_during_a_sleep() -> None:
    async def story() -> list[str]:
        clock = LabClock(asyncio.get_running_loop(), SteppingClock(1000.0))
        seen: list[str] = []
        clock.after(2.0, lambda: seen.append("second"))
        clock.after(1.0, lambda: seen.append("first"))
        clock.after(9.0, lambda: seen.append("never"))
        await clock.sleep(3.0)
        return seen

    assert asyncio.run(story()) == ["first", "second"]


def test_delays_of_real_machines_count_only_with_a_timer() -> None:
    delays: list[float] = []

    def timer(seconds: float) -> Future[None]:
        delays.append(seconds)
        passed: Future[None] = Future()
        passed.set_result(None)
        return passed

    async def scenario() -> float:
        clock = LabClock(asyncio.get_running_loop(), SteppingClock(1000.0))
        await clock.take(1.0)
        clock.timer = timer
        await clock.take(2.0)
        await clock.sleep(3.0)
        return clock.now()

    assert asyncio.run(scenario()) == 1000.0
    assert delays == [2.0, 3.0]


@pytest.mark.parametrize("shared", [True, False])
def test_simulating_the_past_is_instant_and_does_not_move_the_present(shared: bool) -> None:
    async def story() -> tuple[float, list[float], float]:
        present = SteppingClock(50_000.0) if shared else None
        clock = LabClock(asyncio.get_running_loop(), present, pace=0.001)
        before = clock.now()
        seen: list[float] = []
        clock.rewind(3600.0)
        clock.after(20.0, lambda: seen.append(clock.now()))
        await clock.sleep(30.0)
        clock.catch_up()
        return before, seen, clock.now()

    before, seen, after = asyncio.run(story())
    assert seen == [pytest.approx(before - 3570.0, abs=10.5)]
    assert after == pytest.approx(before, abs=0.5)


@pytest.mark.parametrize("shared", [True, False])
def test_event_scheduled_in_the_past_keeps_its_remaining_delay(shared: bool) -> None:
    async def story() -> list[str]:
        clock = LabClock(asyncio.get_running_loop(), SteppingClock(50_000.0) if shared else None, pace=0.2)
        seen: list[str] = []
        clock.rewind(3600.0)
        clock.after(40.0, lambda: seen.append("later"))
        await clock.sleep(30.0)
        clock.catch_up()
        await clock.sleep(9.0)
        seen.append("9 s")
        await clock.sleep(2.0)
        return seen

    assert asyncio.run(story()) == ["9 s", "later"]


@pytest.mark.parametrize("shared", [True, False])
def test_cancelled_event_does_not_run(shared: bool) -> None:
    async def story() -> list[str]:
        clock = LabClock(asyncio.get_running_loop(), SteppingClock(50_000.0) if shared else None, pace=0.001)
        seen: list[str] = []
        clock.after(1.0, lambda: seen.append("forgotten"))
        clock.forget()
        await clock.sleep(20.0)
        return seen

    assert asyncio.run(story()) == []
