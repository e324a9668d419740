"""Which of systemd's restarts of k3s are a fault of the machine, and what its log gives as the cause."""

from __future__ import annotations

import re

import pytest

from homelab.k3s_manager.service.restarts import (
    WANTED_LINES,
    LogLine,
    Restart,
    Strain,
    has_stayed_up,
    list_faulty_restarts,
)

STARTING = "Starting k3s.service - Lightweight Kubernetes..."
STARTED = "Started k3s.service - Lightweight Kubernetes."
EXITED = "k3s.service: Main process exited, code=exited, status=1/FAILURE"
KILLED = "k3s.service: Main process exited, code=killed, status=9/KILL"
OOM = "k3s.service: A process of this unit has been killed by the OOM killer."
SLOW = '{"level":"warn","caller":"wal/wal.go:845","msg":"slow fdatasync","took":"9.123456s","expected-duration":"1s"}'
LEASE = 'E0101 03:00:00.000000     612 controllermanager.go:340] "leaderelection lost"'
SCHEDULER_LEASE = 'E0101 03:00:00.000000     612 server.go:310] "Leaderelection lost"'
NO_LEADER = (
    '{"level":"info","logger":"raft","msg":"raft.node: 8e9e05c52164694d lost leader 91bc3c398fb3c146 at term 4"}'
)
NO_SERVER = 'time="2026-01-01T03:00:00Z" level=fatal msg="failed to get CA certs: connection refused"'
BAD_FLAG = 'time="2026-01-01T03:00:00Z" level=fatal msg="kubelet exited: unknown flag: --nope"'
CANCELED = 'time="2026-01-01T03:00:00Z" level=fatal msg="controller exited: context canceled"'
HOUR = 3600


def start(at: float, *, succeeds: bool = True) -> list[LogLine]:
    """A boot or a deliberate start."""
    return [LogLine(at, STARTING), *[LogLine(at + 10, STARTED)] * succeeds]


def exits(first: float, every: float, *lines: str, times: int = 3, comes_up: bool = True) -> list[LogLine]:
    log = []
    for number in range(times):
        at = first + number * every
        log += [LogLine(at, text) for text in lines]
        log.append(LogLine(at + 5, f"k3s.service: Scheduled restart job, restart counter is at {number + 1}."))
        log += start(at + 5, succeeds=comes_up)
    return log


def judge(log: list[LogLine], *, is_up: bool = True, is_only_server: bool = False) -> list[Restart]:
    found = [line for line in log if re.search(WANTED_LINES, line.text)]
    return list_faulty_restarts(found, is_up=is_up, is_only_server=is_only_server)


@pytest.mark.parametrize(
    ("lines", "strain", "quote"),
    [
        ((SLOW, NO_LEADER, LEASE, EXITED), Strain.SLOW_DISK, "slow fdatasync, took 9.1s"),
        ((OOM, KILLED), Strain.MEMORY, "A process of this unit has been killed by the OOM killer."),
        ((BAD_FLAG, EXITED), None, "kubelet exited: unknown flag: --nope"),
        ((LEASE, EXITED), None, '"leaderelection lost"'),
        ((SCHEDULER_LEASE, EXITED), None, '"Leaderelection lost"'),
        ((LEASE, CANCELED, EXITED), None, '"leaderelection lost"'),
        (("Error: failed to load config file", EXITED), None, "Error: failed to load config file"),
        ((KILLED,), None, "Main process exited, code=killed, status=9/KILL"),
        ((), None, ""),
    ],
)
def test_exits_of_a_running_k3s_count_with_their_cause(
    lines: tuple[str, ...], strain: Strain | None, quote: str
) -> None:
    restarts = judge(exits(HOUR, HOUR, *lines))

    assert [(restart.strain, restart.quote) for restart in restarts] == [(strain, quote)] * 3


def test_only_server_has_no_quorum_to_lose() -> None:
    restarts = judge(exits(HOUR, HOUR, NO_LEADER, LEASE, EXITED), is_only_server=True)

    assert [restart.quote for restart in restarts] == ['"leaderelection lost"'] * 3


def test_failed_starts_count_while_they_continue() -> None:
    log = [*start(0, succeeds=False), *exits(HOUR, 20, BAD_FLAG, EXITED, comes_up=False)]

    assert len(judge(log, is_up=False)) == 3


@pytest.mark.parametrize(
    ("every_s", "times", "up_for_s", "count"),
    [
        pytest.param(20, 9, 5, 9, id="the loop goes on"),
        pytest.param(20, 9, 60, 1, id="only the exit that began a cured loop remains"),
        pytest.param(20, 3, HOUR, 3, id="a few exits are no loop"),
        pytest.param(HOUR, 9, HOUR, 9, id="a k3s that runs between its exits may fail again"),
    ],
)
def test_crash_loop_is_over_once_k3s_stays_up(every_s: int, times: int, up_for_s: int, count: int) -> None:
    log = exits(HOUR, every_s, BAD_FLAG, EXITED, times=times)
    is_steady = has_stayed_up(log, log[-1].at + up_for_s)

    assert len(list_faulty_restarts(log, is_up=True, is_only_server=True, is_steady=is_steady)) == count


SILENT = {
    "deliberate restarts": [line for hour in range(5) for line in start(hour * HOUR)],
    "a new flag that is being tried": [*start(0), *exits(20, 30, BAD_FLAG, EXITED)],
    "exits before a deliberate restart": [*exits(HOUR, HOUR, KILLED), *start(5 * HOUR)],
    "a boot": [*start(0, succeeds=False), *exits(20, 60, SLOW, LEASE, EXITED)],
    "failed starts that have ended": [
        *start(0, succeeds=False),
        *exits(20, 200, BAD_FLAG, EXITED, times=9, comes_up=False),
        LogLine(HOUR, STARTED),
    ],
    "no quorum, seen by the controllers": exits(HOUR, HOUR, NO_LEADER, LEASE, EXITED),
    "no quorum, seen by the scheduler": exits(HOUR, HOUR, NO_LEADER, SCHEDULER_LEASE, EXITED),
    "no quorum, seen by etcd": exits(HOUR, HOUR, NO_LEADER, EXITED),
    "no quorum, long after a slow write": [LogLine(0, SLOW), *exits(HOUR, HOUR, NO_LEADER, LEASE, EXITED)],
    "an agent without a server": exits(HOUR, HOUR, NO_SERVER, EXITED),
}


@pytest.mark.parametrize("log", SILENT.values(), ids=SILENT)
def test_expected_restarts_do_not_count(log: list[LogLine]) -> None:
    assert judge(log) == []


def test_starts_that_fail_for_lack_of_a_quorum_do_not_count_while_they_continue() -> None:
    timeout = 'level=fatal msg="failed to get etcd status: context deadline exceeded"'

    assert judge(exits(HOUR, 60, timeout, EXITED, times=9, comes_up=False), is_up=False) == []
