"""A wait for a Ready node ends early if k3s exits at every start, but not while k3s waits for other servers."""

from collections.abc import Sequence
from itertools import cycle, islice

import pytest

from homelab.errors import Unreachable
from homelab.k3s_manager.service.readiness import NotReady, WaitTarget, wait_until_ready
from homelab.k3s_manager.service.unit_watch import ServiceState
from support.clock import SteppingClock
from support.k3s_service import FakeService
from unit.builders import k3s_node

READY_AT_S = 400
START_S = 10
NO_QUORUM = 'level=fatal msg="failed to reconcile with local datastore: context deadline exceeded"'
BAD_FLAG = r'level=error msg="Shutdown request received: \"apiserver exited: unknown flag: --event-tll\""'
REJECTED = 'level=info msg="Waiting to retrieve agent configuration: http: ContentLength=189 with Body length 0"'
NOISE = 'level=info msg="Waiting to retrieve kube-proxy configuration: 503 Service Unavailable"'

JOIN: dict[str, bool] = {}
BOOT = {"trusts_log": False}
CHANGE = {"trusts_log": False, "must_stay_up": True}
every_kind_of_wait = pytest.mark.parametrize("options", [JOIN, BOOT, CHANGE], ids=["join", "boot", "change"])


def wait(clock: SteppingClock, exits: Sequence[str], **options: bool) -> None:
    """Wait for a k3s whose starts end with these lines in turn, until it is Ready after READY_AT_S."""
    began = clock.now()

    def is_up() -> bool:
        return clock.now() - began >= READY_AT_S

    def count_restarts() -> int:
        return int(min(clock.now() - began, READY_AT_S) // START_S)

    def read_log() -> str:
        ends = enumerate(islice(cycle(exits), count_restarts()), 1)
        return "".join(f"{end}\nk3s.service: Scheduled restart job, restart counter is at {n}.\n" for n, end in ends)

    def read_state() -> ServiceState:
        return ServiceState("active" if is_up() else "activating", str(count_restarts()), count_restarts())

    awaited = WaitTarget("a", None, FakeService(read_log, read_state), **options)
    wait_until_ready(lambda: k3s_node("a") if is_up() else None, awaited, clock, 600)


@every_kind_of_wait
@pytest.mark.parametrize(
    ("end", "quoted"),
    [
        ('level=fatal msg="bootstrap data already found and encrypted with different token"', "different token"),
        (f"{BAD_FLAG}\n{NOISE}", "unknown flag: --event-tll"),
        (f'{BAD_FLAG}\nlevel=fatal msg="context canceled"', "unknown flag: --event-tll"),
        (f"{BAD_FLAG}\npanic: close of closed channel", "unknown flag: --event-tll"),
        ('level=error msg="containerd exited: exit status 1"', "containerd exited: exit status 1"),
        ("panic: runtime error: index out of range", "index out of range"),
        ("Error: flag provided but not defined: -x", "not defined: -x"),
    ],
    ids=["token", "flag", "flag-then-canceled", "flag-then-panic", "containerd", "panic", "unrecognized"],
)
def test_exit_at_every_start_is_quoted_within_a_minute(end: str, quoted: str, options: dict[str, bool]) -> None:
    clock = SteppingClock()
    began = clock.now()

    with pytest.raises(NotReady) as ended:
        wait(clock, [end], **options)

    assert ended.value.why.endswith(quoted)
    assert clock.now() - began < 60


@pytest.mark.parametrize("options", [JOIN, BOOT], ids=["join", "boot"])
@pytest.mark.parametrize(
    "exits",
    [
        [NO_QUORUM],
        ['level=fatal msg="leaderelection lost for k3s"'],
        ['level=fatal msg="preparing server: failed to get CA certs: connection reset by peer"'],
        [NO_QUORUM, 'level=fatal msg="something else"'],
    ],
    ids=["quorum", "leadership", "server", "now-and-then"],
)
def test_k3s_that_exits_while_it_waits_for_others_is_waited_for(exits: list[str], options: dict[str, bool]) -> None:
    clock = SteppingClock()
    began = clock.now()

    wait(clock, exits, **options)

    assert clock.now() - began >= READY_AT_S


@pytest.mark.parametrize(
    "reason",
    [
        "failed to reconcile with local datastore: context deadline exceeded",
        "creating storage endpoint: dial tcp 10.0.0.9:5432: connect: connection refused",
        "preparing server: failed to get CA certs: connection reset by peer",
        "leaderelection lost for k3s",
    ],
)
def test_change_fails_within_a_minute_even_if_k3s_seems_to_wait_for_others(reason: str) -> None:
    clock = SteppingClock()
    began = clock.now()

    with pytest.raises(NotReady) as ended:
        wait(clock, [f'level=fatal msg="{reason}"'], **CHANGE)

    assert ended.value.why == reason
    assert clock.now() - began < 60


@pytest.mark.parametrize(
    "aftermath",
    [
        'level=fatal msg="no bootstrap data found in datastore - check server token value"',
        REJECTED,
    ],
    ids=["first-server", "agent"],
)
def test_failure_of_the_first_start_is_quoted_instead_of_its_aftermath(aftermath: str) -> None:
    with pytest.raises(NotReady) as ended:
        wait(SteppingClock(), [f'{BAD_FLAG}\nlevel=info msg="etcd server stopped"', *[aftermath] * 9])

    assert ended.value.why.endswith("apiserver exited: unknown flag: --event-tll")


def test_unit_that_cannot_be_read_does_not_end_the_wait() -> None:
    clock = SteppingClock()
    ready_at = clock.now() + READY_AT_S

    def fail() -> None:
        raise Unreachable("SSH to a")

    awaited = WaitTarget("a", None, FakeService(read_state=fail))
    wait_until_ready(lambda: k3s_node("a") if clock.now() >= ready_at else None, awaited, clock, 600)

    assert clock.now() >= ready_at


@pytest.mark.parametrize("is_cluster_up", [True, False])
def test_rejected_certificate_ends_the_wait_after_a_boot_only_if_the_node_is_known_to_be_missing(
    is_cluster_up: bool,
) -> None:
    clock = SteppingClock()
    began = clock.now()

    def read_node() -> None:
        if not is_cluster_up:
            raise Unreachable("SSH to the server")

    awaited = WaitTarget("a", None, FakeService(lambda: REJECTED), trusts_log=False)
    with pytest.raises(NotReady) as ended:
        wait_until_ready(read_node, awaited, clock, 600)

    assert ended.value.cure.endswith(" run a")
    assert (clock.now() - began < 60) == is_cluster_up


@pytest.mark.parametrize("options", [JOIN, BOOT], ids=["join", "boot"])
def test_exits_are_waited_out_while_the_node_still_has_its_old_address(options: dict[str, bool]) -> None:
    clock = SteppingClock()
    began = clock.now()

    wait(
        clock,
        ['level=fatal msg="network policy controller: failed to find interface with specified node ip"'],
        **options,
    )

    assert clock.now() - began >= READY_AT_S
