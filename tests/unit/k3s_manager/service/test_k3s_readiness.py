"""If a node does not become Ready, the error gives the best known reason."""

from __future__ import annotations

from collections.abc import Callable
from unittest.mock import Mock

import pytest

from homelab.errors import ChangedIdentity
from homelab.k3s_manager.service.readiness import NotReady, WaitTarget, wait_until_ready
from support.clock import SteppingClock
from support.k3s_service import FakeService
from unit.builders import UUID, agent_node, vm


@pytest.mark.parametrize(
    ("journal", "what", "why"),
    [
        ("", "a did not become Ready", "timed out after 1m; last seen: no k3s node with that name"),
        (
            "Starting k3s agent\nPulling images\n",
            "a did not become Ready",
            "timed out after 1m; last seen: no k3s node with that name; its log ends with: Pulling images",
        ),
        ("-- No entries --\n", "a did not become Ready", "timed out after 1m; last seen: no k3s node with that name"),
        (
            "Pulling images\nk3s-agent.service: Failed with result 'exit-code'.\nk3s-agent.service: Consumed 2s CPU.",
            "a did not become Ready",
            "timed out after 1m; last seen: no k3s node with that name; its log ends with: Pulling images",
        ),
        (
            "failed to get CA certs: refused\nretrying\n",
            "the VM cannot reach the server on port 6443",
            "timed out after 1m; last seen: no k3s node with that name",
        ),
    ],
    ids=["no-log", "log", "empty-log", "words-of-systemd", "known-trouble"],
)
def test_machine_that_does_not_become_ready_is_reported_with_its_log(journal: str, what: str, why: str) -> None:
    with pytest.raises(NotReady) as ended:
        wait_until_ready(lambda: None, WaitTarget("a", vm(), FakeService(lambda: journal)), SteppingClock(), 60)
    assert (ended.value.what, ended.value.why) == (what, why)
    assert ended.value.cure


@pytest.mark.parametrize("timeout_s", [1, 600], ids=["at-the-timeout", "early"])
def test_hint_for_a_full_disk_names_the_vmid(timeout_s: int) -> None:
    awaited = WaitTarget("a", vm(vmid=123), FakeService(lambda: "no space left on device"))

    with pytest.raises(NotReady) as ended:
        wait_until_ready(lambda: None, awaited, SteppingClock(), timeout_s)

    assert "qm disk resize 123 " in ended.value.cure


@pytest.mark.parametrize(
    ("uuid", "why"),
    [(UUID, "a k3s node that is not Ready"), ("1234", "a k3s node with the system UUID 1234, which is not this VM's")],
)
def test_system_uuid_is_named_only_if_it_differs(uuid: str, why: str) -> None:
    assert WaitTarget("a", vm(), FakeService()).why_not_ready(agent_node("a", is_ready=False, system_uuid=uuid)) == why


def waiting(now: int) -> str:
    return f'time="{now}" level=info msg="Waiting for API server to become available after {now} s"'


@pytest.mark.parametrize(
    ("log", "ends_s"),
    [
        (lambda _: "", 600),
        (waiting, 600),
        (lambda now: "x" * (min(now, 900) // 100 + 1), 1200),
        (lambda now: "x" * (now // 200 + 1), 2700),
        (lambda _: 'msg="Importing images from /var/lib/rancher/k3s/agent/images/all.tar"', 2700),
    ],
    ids=["no-log", "the-same-again", "stuck-after-15-minutes", "ever-something-new", "one-long-step"],
)
def test_first_start_of_k3s_is_waited_for_as_long_as_it_makes_progress(log: Callable[[int], str], ends_s: int) -> None:
    clock, told = SteppingClock(), list[str]()
    began = clock.now()
    awaited = WaitTarget("a", vm(), FakeService(lambda: log(int(clock.now() - began))), note=told.append)

    with pytest.raises(NotReady):
        wait_until_ready(lambda: None, awaited, clock, 600)

    assert clock.now() - began == pytest.approx(ends_s, abs=15)
    assert bool(told) is (ends_s > 600)


def test_changed_host_key_ends_the_wait_at_once() -> None:
    read_log = Mock(side_effect=ChangedIdentity("the host key of a has changed"))

    with pytest.raises(ChangedIdentity):
        wait_until_ready(lambda: None, WaitTarget("a", vm(), FakeService(read_log)), SteppingClock(), 600)

    read_log.assert_called_once()
