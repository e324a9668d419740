"""A cron line that runs homelab without --cron repairs VMs, but takes no backups, and `status` says so."""

from subprocess import CompletedProcess

import pytest

from homelab.assessment.status.self_repair import State, judge
from homelab.cli.commands.schedule import crontab, launchd, systemd
from homelab.cli.commands.schedule.health import read_schedule
from unit.builders import NOW


@pytest.mark.parametrize(
    ("line", "is_plain"),
    [
        ("0 * * * * cd proxmox/homelab && poetry run python -m homelab.main", True),
        ("0 * * * * cd homelab && poetry run python -m homelab.main >> ~/homelab.log 2>&1", True),
        ("@hourly /home/me/.local/bin/homelab --quiet", True),
        ("@hourly homelab run 2>&1 | logger", True),
        ("# 0 * * * * homelab", False),
        ("@hourly homelab --cron", False),
        ("@hourly homelab --env /srv/other.env", False),
        ("@daily cd ~/homelab && poetry run python -m homelab.main backup", False),
        ("@daily cd ~/homelab >/dev/null && git pull", False),
    ],
)
def test_line_without_the_option_is_named_but_is_no_schedule(monkeypatch, tmp_path, line, is_plain):
    monkeypatch.setattr(crontab, "run_program", lambda *words: CompletedProcess(words, 0, f"{line}\n".encode()))
    monkeypatch.setattr(systemd, "list_entries", list)
    monkeypatch.setattr(launchd, "list_entries", list)

    verdict = judge(read_schedule(tmp_path / ".env"), "", NOW)

    assert ("lacks --cron: no backups" in verdict.text) is is_plain
    assert (verdict.state is State.NOT_SCHEDULED) is ("--cron" not in line)
