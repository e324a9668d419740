"""How the records of unfinished work begin and end when a command is repeated."""

from pathlib import Path

import pytest

from homelab.model.k3s_args import Flag
from homelab.state.journal import Journal
from homelab.state.records import agent_flags, args_backup
from homelab.state.records.cluster_records import end_cluster_records
from homelab.state.records.destroy_progress import record_destroy_end
from support.clock import SteppingClock


@pytest.fixture
def reopen(tmp_path):
    return lambda: Journal(tmp_path / "journal", SteppingClock())


def test_agent_that_has_not_restarted_keeps_the_flags_that_it_fetched_first(reopen):
    first = (Flag("egress-selector-mode", "pod"),)

    agent_flags.record(reopen(), "a-uuid", first)
    agent_flags.record(reopen(), "a-uuid", (Flag("egress-selector-mode", "cluster"),))

    assert agent_flags.find(reopen(), "a-uuid") == first


def test_end_of_work_that_was_never_begun_stores_nothing(reopen, tmp_path):
    agent_flags.clear(reopen(), "a-uuid")
    record_destroy_end(reopen())

    assert list(tmp_path.iterdir()) == []


def test_backup_of_a_cluster_that_is_gone_is_not_reused_for_the_same_change_of_the_next_one(reopen):
    args_backup.record(reopen(), ["goal"], Path("backup.tar.gz"), ["k3s-vm-pve1"])

    end_cluster_records(reopen())

    assert args_backup.find(reopen(), ["goal"]) is None
    assert not args_backup.list_open_nodes(reopen())
