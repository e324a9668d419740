"""Waiting for tasks: their results, and the errors that are tolerated meanwhile."""

from __future__ import annotations

import pytest

from homelab.clients.proxmox import tasks
from homelab.errors import Misunderstood, NotThere, Refused, TaskFailed, TimedOut, Undecided, Unreachable
from support.clock import START, SteppingClock
from support.fake_transport import FakeTransport, Turns

UPID = "UPID:pve1:00000001:00000002:00000003:qmstart:100:root@pam!home:"
STATUS = f"GET /nodes/pve1/tasks/{UPID}/status"
LOG = f"GET /nodes/pve1/tasks/{UPID}/log"
RUNNING = {"status": "running"}


def stopped(exit_status: str) -> dict[str, str]:
    return {"status": "stopped", "exitstatus": exit_status}


def wait(status: object, log: object = (), clock: SteppingClock | None = None) -> str:
    transport = FakeTransport({STATUS: status, LOG: log})
    return tasks.wait_for_task(transport, UPID, clock=clock or SteppingClock(), timeout_s=60)


def test_task_that_is_over_at_once_costs_no_waiting() -> None:
    clock = SteppingClock()
    assert wait(stopped("OK"), clock=clock) == "OK"
    assert clock.now() == START


def test_task_is_polled_twice_a_second() -> None:
    clock = SteppingClock()
    assert wait(Turns(*[RUNNING] * 3, stopped("OK")), clock=clock) == "OK"
    assert clock.now() - START == pytest.approx(3 * 0.5, abs=0.001)


def test_warnings_are_kept_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    assert wait(stopped("WARNINGS: 1"), [{"n": 1, "t": "WARN: old"}]) == "WARNINGS: 1"
    assert "WARN: old" in caplog.text


def test_failed_task_says_why_with_its_log_and_a_fix() -> None:
    log = [{"n": 1, "t": "starting"}, {"n": 2, "t": "TASK ERROR: bridge 'vmbr9' does not exist"}]
    with pytest.raises(
        TaskFailed, match="task qmstart of VM 100 on pve1 failed: bridge 'vmbr9' does not exist"
    ) as failed:
        wait(stopped("bridge 'vmbr9' does not exist"), log)
    assert failed.value.why.endswith("; starting")
    assert "NETWORK_IFACES_n" in failed.value.cure


def test_snippet_that_a_migration_left_behind_is_not_taken_for_a_disk() -> None:
    with pytest.raises(TaskFailed) as failed:
        wait(stopped("volume 'local:snippets/node.yaml' does not exist"), [])
    assert failed.value.cure.startswith("Copy the snippet local:snippets/node.yaml")


def test_privilege_that_only_the_task_misses_is_named_with_its_fix() -> None:
    with pytest.raises(TaskFailed) as failed:
        wait(stopped("403 Permission check failed (/vms/100, VM.Config.Disk)"), [])
    assert failed.value.cure.startswith(
        "The token lacks VM.Config.Disk on /vms/100.\n"
        "To give the token all privileges, run this on a Proxmox host:\n"
        "  pveum user token modify root@pam home --privsep 0"
    )


def test_cause_that_appears_in_the_log_only_gives_the_fix() -> None:
    status = "unable to create VM 100 - copy failed: command '/usr/bin/qemu-img convert -p -n' failed: exit code 1"
    log = [
        {"n": 1, "t": "transferred 0.0 B of 3.5 GiB (0.00%)"},
        {"n": 2, "t": "qemu-img: error while writing at byte 8192: No space left on device"},
        {"n": 3, "t": f"TASK ERROR: {status}"},
    ]
    with pytest.raises(TaskFailed, match="copy failed") as failed:
        wait(stopped(status), log)
    assert "No space left on device" in failed.value.why
    assert failed.value.cure == "Free up space on that storage, or choose another one."


def test_failed_task_with_an_unread_log_still_says_why() -> None:
    with pytest.raises(TaskFailed, match="strange end; the log: gone") as failed:
        wait(stopped("strange end"), Unreachable("the log", "gone"))
    assert "pvenode task log 'UPID:" in failed.value.cure


def test_task_for_a_missing_vm_raises_not_found() -> None:
    with pytest.raises(NotThere):
        wait(stopped("Configuration file 'nodes/pve1/qemu-server/100.conf' does not exist"))


def test_unfinished_task_times_out_with_its_id_and_last_state() -> None:
    with pytest.raises(TimedOut, match="timed out after 1m; last seen: running") as late:
        wait(RUNNING)
    assert UPID in late.value.cure


@pytest.mark.parametrize("trouble", [Unreachable("x", "down"), Undecided("x", "cut"), Misunderstood("x", "html")])
def test_transient_polling_errors_are_tolerated(trouble: Exception) -> None:
    assert wait(Turns(trouble, RUNNING, trouble, stopped("OK"))) == "OK"


def test_persistent_error_is_reported_as_the_last_state() -> None:
    with pytest.raises(TimedOut, match="last seen: x: down"):
        wait(Unreachable("x", "down"))


def test_long_task_whose_node_stays_silent_is_not_waited_for_until_its_own_limit() -> None:
    clock, transport = SteppingClock(), FakeTransport({STATUS: Turns(RUNNING, Unreachable("x", "down"))})
    with pytest.raises(TimedOut, match="could not be read for 15 minutes: x: down") as late:
        tasks.wait_for_task(transport, UPID, clock=clock, timeout_s=7200)
    assert UPID in late.value.cure
    assert 900 <= clock.now() - START < 910


def test_long_task_may_be_unreadable_again_and_again() -> None:
    clock = SteppingClock()
    turns = [*[Unreachable("x", "down")] * 170, RUNNING] * 3
    transport = FakeTransport({STATUS: Turns(*turns, stopped("OK"))})
    assert tasks.wait_for_task(transport, UPID, clock=clock, timeout_s=7200) == "OK"
    assert clock.now() - START > 2000


def test_refusal_to_show_the_task_ends_the_wait() -> None:
    with pytest.raises(Refused):
        wait(Refused("x", "403", "grant", status=403))


def test_task_without_subject_is_named_by_kind_and_node() -> None:
    upid = UPID.replace(":100:", "::").replace("qmstart", "imgcopy")
    transport = FakeTransport({f"GET /nodes/pve1/tasks/{upid}/status": RUNNING})
    with pytest.raises(TimedOut, match="task imgcopy on pve1"):
        tasks.wait_for_task(transport, upid, clock=SteppingClock(), timeout_s=1)


def test_invalid_task_id_is_rejected() -> None:
    with pytest.raises(Misunderstood):
        tasks.wait_for_task(FakeTransport({}), "OK", clock=SteppingClock(), timeout_s=1)
