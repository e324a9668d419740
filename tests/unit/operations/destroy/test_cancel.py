"""Cancelling an interrupted `destroy`."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.errors import ExitCode, HomelabError, Problem
from homelab.model import K3sFacts
from homelab.operations.destroy import cancel
from homelab.report import Report
from homelab.state import destroyed
from homelab.state.journal import Journal
from homelab.state.records.destroy_progress import DestroyRecord, find_unfinished_destroy, record_destroy_start
from support.clock import SteppingClock
from unit.builders import CONFIG, UUID

NO_QUORUM = Problem("no k3s server responds", "etcd has no quorum", "Start the servers.")


@pytest.fixture
def context(tmp_path):
    destroyed.write_marker(tmp_path)
    journal = Journal(tmp_path / "journal.jsonl", SteppingClock())
    return SimpleNamespace(config=CONFIG, journal=journal, report=Report(), state_dir=tmp_path, is_dry_run=False)


@pytest.fixture(autouse=True)
def k3s(monkeypatch):
    k3s = Mock(**{"observe.return_value": K3sFacts(is_wanted=True)})
    monkeypatch.setattr(cancel, "create_k3s_manager", lambda _context: k3s)
    return k3s


def is_still_pending(context):
    is_pending = find_unfinished_destroy(context.journal) is not None
    assert destroyed.has_marker(context.state_dir) == is_pending
    return is_pending


def test_finished_destroy_keeps_its_marker(context):
    assert cancel.keep_rest(context) == ExitCode.OK
    assert destroyed.has_marker(context.state_dir)


@pytest.mark.parametrize("is_dry_run", [False, True])
def test_cancellation_lets_runs_create_vms_again_unless_it_is_a_dry_run(context, is_dry_run):
    record_destroy_start(context.journal, DestroyRecord())
    context.is_dry_run = is_dry_run

    assert cancel.keep_rest(context) == ExitCode.OK
    assert is_still_pending(context) == is_dry_run


@pytest.mark.parametrize("ending_uuids", [frozenset(), frozenset({UUID})])
def test_broken_cluster_is_refused_and_a_reset_is_suggested_only_if_it_was_ending(context, k3s, ending_uuids):
    record_destroy_start(context.journal, DestroyRecord(ending_uuids))
    k3s.observe.return_value = K3sFacts(is_wanted=True, problem=NO_QUORUM)

    with pytest.raises(HomelabError, match="etcd has no quorum") as raised:
        cancel.keep_rest(context)

    assert ("--cluster-reset" in raised.value.cure) == bool(ending_uuids)
    assert is_still_pending(context)


def test_broken_cluster_does_not_prevent_cancelling_the_destroy_of_other_vms(context, k3s):
    record_destroy_start(context.journal, DestroyRecord(names=frozenset({"test-vm"})))
    k3s.observe.return_value = K3sFacts(is_wanted=True, problem=NO_QUORUM)

    assert cancel.keep_rest(context) == ExitCode.OK
    assert not is_still_pending(context)
