"""The daily backups on a share outlive the machine that has taken them."""

from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.cli import remote_backups
from homelab.cli.common import App
from homelab.errors import Unreachable
from homelab.k3s_manager.backup.retention import BackupSeries
from homelab.model.settings import Via
from homelab.operations.remote_schedule.machine import Machine
from homelab.operations.restore.source import LATEST
from homelab.report import Report
from homelab.runtime.clock import SystemClock
from support.always_on import AlwaysOn

NOW = 1_800_000_000
CLOCK = Mock(SystemClock, now=lambda: NOW)
CONTENT = (Path(__file__).parents[3] / "data/backup-60002c53.tar.gz").read_bytes()


@pytest.mark.parametrize("is_mounted", [True, False])
def test_share_is_read_through_another_host_or_else_named(write_env, tmp_path, monkeypatch, is_mounted):
    share = tmp_path / "mnt/nas"
    share.mkdir(parents=True)
    newest = BackupSeries(share, "0123abcd").path_at(NOW)
    if is_mounted:
        newest.write_bytes(CONTENT)

    def connect(_settings, destination, name, *_):
        if destination == "me@nas":
            raise Unreachable("cannot reach me@nas")
        return nullcontext(Machine(destination, name, AlwaysOn(tmp_path / "host", CLOCK), CLOCK))

    monkeypatch.setattr(remote_backups.machine, "connect", connect)
    monkeypatch.setattr(remote_backups, "PROXMOX_SHARES", str(share.parent))
    app = App(Report(), CLOCK, write_env(f"SCHEDULE_BACKUP_DIR={share}"), Via.AUTO)

    remote_backups.provide(app, LATEST)

    assert [path.name for path in tmp_path.glob(".local/share/homelab/backups/*")] == [newest.name] * is_mounted
    assert [str(share) in warning for warning in app.report.warnings] == [True] * (not is_mounted)
