"""When a k3s that does not come up on a new OS is a reason to roll back."""

from __future__ import annotations

from itertools import chain, repeat

import pytest

from homelab.errors import Misunderstood, Unreachable
from homelab.k3s_manager.service.first_start import (
    detect_start_failure,
    find_os_failure,
    keeps_exiting,
    wait_for_return,
)
from homelab.k3s_manager.service.readiness import WaitTarget
from homelab.k3s_manager.service.unit_watch import ServiceState, read_service_state
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from support.k3s_service import FakeService, find_known_problem
from unit.builders import k3s_node

SHUTDOWN = r'level=error msg="Shutdown request received: \"{}\""'
FATAL = 'level=fatal msg="{}"'
NOISE = 'level=info msg="Waiting to retrieve kube-proxy configuration: 503 Service Unavailable"'


def journal(reason: str) -> str:
    attempts = (
        f"Starting k3s.service - Lightweight Kubernetes...\n{reason}\n"
        f"k3s.service: Scheduled restart job, restart counter is at {number}.\n"
        for number in (1, 2, 3)
    )
    return "".join(attempts)


@pytest.mark.parametrize("form", [FATAL, SHUTDOWN])
@pytest.mark.parametrize(
    "reason",
    [
        "apiserver exited: open /var/audit.yaml: no such file or directory",
        "failed to find memory cgroup (v2)",
        "containerd exited: exit status 1",
        "failed to start networking: failed to find interface with specified node ip",
    ],
)
def test_exit_that_the_os_may_cause_is_a_failure(form: str, reason: str) -> None:
    log = journal(form.format(reason))

    assert find_os_failure(log + NOISE).endswith(reason)
    assert find_known_problem("k3s-vm-a", log) is not None


@pytest.mark.parametrize("form", [FATAL, SHUTDOWN])
@pytest.mark.parametrize(
    "reason",
    [
        "preparing server: failed to get CA certs: connection reset by peer",
        "failed to reconcile with local datastore: context deadline exceeded",
        "leaderelection lost for k3s",
        "creating storage endpoint: dial tcp 192.0.2.9:5432: connect: connection refused",
        "preparing server: not authorized",
        "the member has been permanently removed from the cluster",
        "write /var/lib/rancher/k3s: no space left on device",
    ],
)
def test_exit_caused_by_the_cluster_or_its_data_is_not_a_failure(form: str, reason: str) -> None:
    assert find_os_failure(journal(form.format(reason))) == ""


def test_k3s_that_was_stopped_while_starting_is_not_diagnosed_as_crashing() -> None:
    assert find_known_problem("k3s-vm-a", journal(SHUTDOWN.format("context canceled"))) is None


def test_quotes_inside_an_exit_reason_are_shown_without_backslashes() -> None:
    log = journal(SHUTDOWN.format(r"kubelet exited: invalid argument \\\"many\\\""))

    assert find_os_failure(log).endswith('kubelet exited: invalid argument "many"')


def test_log_that_cannot_be_read_is_not_a_failure() -> None:
    assert find_os_failure("-- No entries --\n") == ""


def restarting(state: str) -> list[ServiceState]:
    return [ServiceState(state, str(number), number) for number in range(4)]


@pytest.mark.parametrize(
    ("states", "is_exiting"),
    [
        ([ServiceState("activating", "a", 0), ServiceState("active", "a", 0)], False),
        ([ServiceState("activating", "a", 0)], False),
        ([ServiceState("activating", "a", 7)], False),
        ([*restarting("activating")[:3], ServiceState("active", "2", 2)], False),
        ([None], False),
        (restarting("activating"), True),
        (restarting("active"), True),
        ([ServiceState("failed", "a", 0)], True),
    ],
    ids=["up", "waiting", "exited-earlier", "up-at-last", "unknown", "never-up", "up-briefly", "given-up"],
)
def test_only_repeated_exits_count(states: list[ServiceState | None], is_exiting: bool) -> None:
    readings = chain(states, repeat(states[-1]))

    assert keeps_exiting(lambda: next(readings), SteppingClock()) is is_exiting


@pytest.mark.parametrize(("is_enabled", "failure"), [(True, "failed to find memory cgroup (v2)"), (False, "")])
def test_failed_unit_counts_against_the_os_only_if_it_is_enabled(is_enabled: bool, failure: str) -> None:
    answers = {
        "is-enabled": done("enabled\n") if is_enabled else done("disabled\n", exit_code=1),
        "systemctl show": done("Id=k3s.service\nLoadState=loaded\nActiveState=failed\n"),
        "journalctl": done(FATAL.format("failed to find memory cgroup (v2)")),
    }
    shell = FakeShell(lambda line, _: next(answer for part, answer in answers.items() if part in line))

    assert detect_start_failure(shell, "VM", "@0", SteppingClock()) == failure


@pytest.mark.parametrize("printed", ["", "ActiveState=active\nNRestarts=[not set]\n"])
def test_state_of_the_unit_is_unknown_if_systemd_gives_no_usable_answer(printed: str) -> None:
    assert read_service_state(FakeShell(lambda *_: done(printed)), "k3s") is None


@pytest.mark.parametrize(("exits_for_s", "is_failure"), [(60, False), (3600, True)])
def test_k3s_gets_a_minute_in_which_its_node_still_has_the_old_address(exits_for_s: int, is_failure: bool) -> None:
    reason = "unable to initialize network policy controller: failed to find interface with specified node ip"
    clock = SteppingClock(0)

    def respond(line: str, _typed: bytes):
        if "journalctl" in line:
            return done(FATAL.format(reason))
        if "is-enabled" in line:
            return done("enabled\n")
        restarts = int(min(clock.now(), exits_for_s) // 5)
        unit = "Id=k3s-agent.service\nLoadState=loaded\nActiveState=active"
        return done(f"{unit}\nNRestarts={restarts}\nInvocationID={restarts}\n")

    assert detect_start_failure(FakeShell(respond), "VM", "@0", clock) == (reason if is_failure else "")


NO_INTERFACE = "unable to find interface wg0"
NO_QUORUM = "Waiting for etcd server to become available"
NO_SERVER = "failed to get CA certs: connection refused"
NOT_READY = "k3s was still not Ready after 15m"
NEVER = 10**6


def wait_with(log="", state="activating", *, ready_at=NEVER, down_at=NEVER, error=Unreachable, is_only_server=False):
    """Return the result of the wait and its duration. From `down_at` on, reading the Nodes raises `error`."""
    clock = SteppingClock(0)

    def read_nodes():
        if clock.now() >= down_at:
            raise error("cannot query k3s")
        return [k3s_node("other"), k3s_node("rebuilt", is_ready=clock.now() >= ready_at)]

    awaited = WaitTarget(
        "rebuilt", None, FakeService(lambda: log, lambda: ServiceState(state, "a", 0)), trusts_log=False
    )
    return wait_for_return(read_nodes, awaited, clock, is_only_server=is_only_server), clock.now()


@pytest.mark.parametrize(
    ("log", "situation"),
    [
        pytest.param("", {}, id="silent"),
        pytest.param("", {"down_at": 0}, id="silent-server-that-etcd-needs"),
        pytest.param(NO_INTERFACE, {"state": "active"}, id="up-without-a-kubelet"),
        pytest.param(NO_INTERFACE, {"state": "active", "down_at": 0}, id="own-fault-in-an-outage"),
        pytest.param(NO_QUORUM, {}, id="cut-off-from-a-working-cluster"),
        pytest.param(NO_QUORUM, {"down_at": 0, "is_only_server": True}, id="nobody-else-to-wait-for"),
    ],
)
def test_node_that_was_ready_fails_after_15_minutes(log: str, situation: dict) -> None:
    failure, _ = wait_with(log, **situation)

    assert failure == (f'{NOT_READY}, and logged "{log}"' if log else NOT_READY)


@pytest.mark.parametrize(
    ("log", "situation", "takes_s"),
    [
        pytest.param("", {"ready_at": 0}, 0, id="ready"),
        pytest.param(NO_INTERFACE, {"ready_at": 890}, 890, id="slow"),
        pytest.param(NO_QUORUM, {"down_at": 0}, 0, id="server-without-quorum"),
        pytest.param(NO_QUORUM, {"down_at": 100}, 900, id="quorum-lost-meanwhile"),
        pytest.param(NO_SERVER, {"down_at": 0}, 0, id="agent-without-a-server"),
        pytest.param("", {"state": "active", "down_at": 0}, 0, id="up-but-nobody-to-ask"),
        pytest.param("", {"down_at": 0, "error": Misunderstood}, 0, id="garbled-answer"),
        pytest.param("Node password rejected", {}, 900, id="needs-a-new-token"),
        pytest.param("ContentLength=189 with Body length 0", {}, 900, id="node-was-deleted"),
    ],
)
def test_new_os_is_kept_unless_it_is_to_blame(log: str, situation: dict, takes_s: int) -> None:
    assert wait_with(log, **situation) == ("", pytest.approx(takes_s, abs=5))
