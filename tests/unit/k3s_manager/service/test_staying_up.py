"""After a restart, a node counts as back only if the same k3s process stays up."""

from collections.abc import Callable

import pytest

from homelab.k3s_manager.service.readiness import NotReady, WaitTarget, wait_until_ready
from homelab.k3s_manager.service.unit_watch import ServiceState
from support.clock import SteppingClock
from support.k3s_service import FakeService
from unit.builders import k3s_node


def wait(state_at: Callable[[int], ServiceState | None], log: str = "") -> float:
    """Wait for a node that Kubernetes reports as Ready throughout, and return the seconds that this took."""
    clock = SteppingClock()
    began = clock.now()
    service = FakeService(lambda: log, lambda: state_at(round(clock.now() - began)))
    awaited = WaitTarget("a", None, service, must_stay_up=True, trusts_log=False)
    wait_until_ready(lambda: k3s_node("a"), awaited, clock, 900)
    return clock.now() - began


@pytest.mark.parametrize("round_s", [10, 30, 55])
def test_crash_loop_fails_although_k3s_is_up_at_every_check(round_s: int) -> None:
    with pytest.raises(NotReady, match="keeps crashing on a: out of memory"):
        wait(lambda now: ServiceState("active", str(now // round_s), now // round_s), "out of memory")


def test_restarts_that_systemd_does_not_count_are_noticed() -> None:
    with pytest.raises(NotReady, match="exited within 1m"):
        wait(lambda now: ServiceState("active", str(now // 30), 0))


def test_unit_that_cannot_be_read_has_not_stayed_up() -> None:
    with pytest.raises(NotReady, match="not active"):
        wait(lambda _: None)


@pytest.mark.parametrize(
    ("first", "then", "takes_s"),
    [
        (ServiceState("active", "a", 9), ServiceState("active", "a", 9), 60),
        (ServiceState("active", "a", 0), ServiceState("active", "b", 1), 120),
        (ServiceState("deactivating", "a", 5), ServiceState("active", "b", 0), 100),
    ],
    ids=["crashed-earlier", "exits-once", "old-process-stops-slowly"],
)
def test_node_is_back_a_full_minute_after_its_last_start(first: ServiceState, then: ServiceState, takes_s: int) -> None:
    assert wait(lambda now: first if now < 40 else then, "etcdserver: server stopped") == pytest.approx(takes_s, abs=5)


def test_unit_that_becomes_unreadable_during_the_minute_has_not_stayed_up() -> None:
    with pytest.raises(NotReady, match="not active"):
        wait(lambda now: ServiceState("active", "a", 0) if now < 40 else None)
