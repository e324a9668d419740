"""What the owner is told if a host or `.env` cannot be changed for the off-site copy."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.offsite_repository import Repository
from homelab.clients.ssh.shell import CommandResult
from homelab.errors import Failed
from homelab.model.settings import OffsiteConfig
from homelab.operations import offsite
from homelab.report import Report
from homelab.state.journal import Journal
from homelab.state.records import offsite as records
from homelab.volume_backups.offsite import access
from support.clock import SteppingClock

SETTINGS = OffsiteConfig("s3:https://s3.example.org/home")


@pytest.fixture
def context(tmp_path, monkeypatch):
    """pve1 is the sender. Every command fails on pve2, which lacks Python."""
    context = Mock(report=Report(), clock=SteppingClock(), online_hosts=["pve2"])
    context.journal = Journal(tmp_path / "journal", context.clock)
    context.config.offsite = SETTINGS
    root = Mock(**{"stream.return_value": CommandResult(127, "", "python3: command not found")})
    repository = Repository(SETTINGS, "pve2", root)
    monkeypatch.setattr(Repository, "stop_upload", Mock(side_effect=Failed("cannot log in")))
    monkeypatch.setattr(access, "find_sender", lambda _: "pve1")
    monkeypatch.setattr(access, "open_repository", lambda *_: repository)
    return context


def read_errors(capsys):
    return " ".join(capsys.readouterr().err.split())


def test_host_that_cannot_read_the_repository_gets_a_warning_with_the_cause(context, capsys):
    offsite.prepare_other_hosts(context, SETTINGS)

    errors = read_errors(capsys)
    assert "pve2 could not restore from the off-site copy" in errors
    assert "python3: command not found" in errors


def test_host_that_keeps_the_secrets_gets_the_command_that_deletes_them(context, capsys):
    records.record_leaving(context.journal, SETTINGS.address)

    offsite.leave(context)

    assert "run on pve2: rm -rf /etc/pve/priv/homelab-offsite-" in read_errors(capsys)
    assert records.list_leaving(context.journal) == [SETTINGS.address]


def test_env_that_cannot_be_written_is_named(context, tmp_path):
    context.config.file = tmp_path / "missing/.env"

    with pytest.raises(Failed, match=r"cannot write .*missing/\.env"):
        offsite.write_keys(context, {"OFFSITE": ""})
