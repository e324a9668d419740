"""What an ordinary `restore` does with the remains of an unfinished rollback."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.errors import ExitCode, Problem
from homelab.k3s_manager.backup import restore
from homelab.k3s_manager.backup.rollback import join_drop_in
from homelab.k3s_manager.cluster.k3s_config import CONFIG_FILE
from homelab.operations.restore import workflow
from homelab.operations.restore.request import RestoreRequest
from homelab.state.journal import Journal
from homelab.state.records.restore_progress import RestoreProgress, find_unfinished_backup
from homelab.state.records.rollback_progress import find_unfinished_rollback, record_rollback_start
from support.clock import SteppingClock
from unit.contexts import context

FILE = Path("backup.tar.gz")


@pytest.fixture
def journal(tmp_path):
    return Journal(tmp_path / "journal", SteppingClock())


@pytest.fixture
def restore_over_running_cluster(monkeypatch, journal):
    monkeypatch.setattr(workflow.archive, "database_sha256", lambda _: "sha256")
    monkeypatch.setattr(workflow, "settle_unfinished", Mock())
    monkeypatch.setattr(workflow, "take_inventory", Mock(return_value=Mock(is_cluster_running=True)))
    monkeypatch.setattr(workflow, "find_blockers", lambda *_: [Problem("cannot restore", "the cluster is running")])
    monkeypatch.setattr(workflow, "is_blocked_by_placement", lambda *_: False)
    own_context = replace(context(Mock(abandoned=set())), journal=journal)
    backup = Mock(**{"token.reveal.return_value": "K10abc::server:canary"})
    return lambda: workflow.run(own_context, backup, FILE, RestoreRequest(Mock(options=[])))


def test_responding_cluster_does_not_cancel_the_rollback(journal, restore_over_running_cluster):
    record_rollback_start(journal, FILE, "sha256", (), 0)

    assert restore_over_running_cluster() == ExitCode.FAILED
    assert find_unfinished_rollback(journal)


def test_responding_cluster_cancels_an_ordinary_restore(journal, restore_over_running_cluster):
    RestoreProgress(journal, "sha256").begin(str(FILE))

    assert restore_over_running_cluster() == ExitCode.FAILED
    assert not find_unfinished_backup(journal)


def test_restored_configuration_is_not_overridden_by_the_rollback_drop_in(monkeypatch):
    commands = []
    monkeypatch.setattr(restore, "run_as_root", lambda _shell, _name, *argvs, **_: commands.extend(argvs))
    monkeypatch.setattr(restore.install, "without_os_files", lambda *_: [])

    restore.write_config(None, "s1", [], "/data", 0)

    drop_in = join_drop_in(SimpleNamespace(is_server=True, config_file=CONFIG_FILE))
    assert any(argv[0] == "rm" and drop_in in argv for argv in commands)
