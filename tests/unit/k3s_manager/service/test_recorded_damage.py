"""Every reader of the k3s log finds the same cause in what a real, unofficial build of k3s 1.36 has logged."""

from pathlib import Path

import pytest

from homelab.k3s_manager.service import known_errors
from homelab.k3s_manager.service.install import strip_stack_traces
from homelab.k3s_manager.service.restarts import Restart

RECORDINGS = Path(__file__).parents[3] / "data" / "k3s-1.36-damage"


def read_journal(name):
    """Return the recorded journal, without the excerpt of containerd's own log that may follow it."""
    return strip_stack_traces((RECORDINGS / f"{name}.log").read_text().partition("[...] containerd.log")[0])


def in_a_loop(journal):
    """Return the journal as that of a k3s which systemd keeps restarting, and which is never up."""
    failed_starts = journal.replace("Started k3s.service - Lightweight Kubernetes.\n", "")
    return f"{failed_starts}k3s.service: Scheduled restart job, restart counter is at 50.\n"


@pytest.mark.parametrize(
    ("name", "error"),
    [
        ("a1-etcd-db-zeroed-pages", known_errors.DAMAGED_ETCD),
        ("a2-etcd-db-empty", known_errors.DAMAGED_ETCD),
        ("a3-etcd-db-missing", known_errors.DAMAGED_ETCD),
        ("a4-etcd-db-truncated", known_errors.DAMAGED_ETCD),
        ("a5-etcd-wal-damaged", known_errors.DAMAGED_ETCD_LOG),
        ("b2-containerd-db-panic", known_errors.match_error("containerd exited")),
        ("d1-wrong-kubelet-flag", known_errors.FLAG_REJECTED),
        ("d2-bad-yaml", known_errors.match_error("failed to load config file")),
    ],
)
def test_outage_restarts_and_a_failed_wait_are_explained_by_the_same_line(name, error):
    journal = read_journal(name)

    of_outage = known_errors.find_latest_exit(journal)
    of_restart = Restart(journal.splitlines(), had_started=False).reason

    assert known_errors.match_error(of_outage) is error
    assert known_errors.extract_message(of_restart) == known_errors.extract_message(of_outage)
    assert known_errors.find_latest_error(in_a_loop(journal)) == (
        error,
        known_errors.find_latest_exit(in_a_loop(journal)),
    )


def test_panic_that_follows_a_rejected_flag_hides_the_flag_from_no_reader():
    flag = known_errors.find_latest_exit(read_journal("d1-wrong-kubelet-flag"))
    journal = in_a_loop(f"{flag}\npanic: runtime error: invalid memory address\n")

    assert known_errors.find_latest_exit(journal) == flag
    assert known_errors.find_latest_error(journal) == (known_errors.FLAG_REJECTED, flag)


def test_error_of_a_start_that_still_runs_is_newer_than_the_last_exit():
    journal = read_journal("a2-etcd-db-empty") + read_journal("b1-containerd-db-invalid")

    assert known_errors.find_latest_error(journal)[0].cure == known_errors.IMAGE_STORE_CURE


@pytest.mark.parametrize(
    ("name", "cure"),
    [
        ("a2-etcd-db-empty", known_errors.REJOIN_CURE),
        ("a4-etcd-db-truncated", known_errors.REJOIN_CURE),
        ("b1-containerd-db-invalid", known_errors.IMAGE_STORE_CURE),
        ("b2-containerd-db-panic", known_errors.IMAGE_STORE_CURE),
    ],
)
def test_wait_for_a_node_finds_the_cure(name, cure):
    error, _ = known_errors.find_latest_error(read_journal(name))

    assert error.cure == cure
