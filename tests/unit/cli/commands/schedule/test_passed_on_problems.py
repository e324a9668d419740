"""A schedule passes on the problems that its last run has left open, as long as it is running."""

import pytest

from homelab.assessment.status.self_repair import Schedule
from homelab.cli import run_history
from homelab.cli.commands.schedule import health
from homelab.errors import ExitCode, Problem
from homelab.model import DAY_S, Severity
from homelab.model.health import HealthFinding, HealthKind
from homelab.state.schedule.last_scheduled_run import ScheduledRun
from unit.builders import NOW

NO_BACKUP = HealthFinding(HealthKind.VOLUME_WITHOUT_BACKUP, "cluster", Severity.WARNING, Problem("it has no backup"))


@pytest.mark.parametrize(
    ("exit_code", "run_age_s", "installation_age_s", "problems"),
    [
        (ExitCode.OK, 60, DAY_S, [NO_BACKUP]),
        (ExitCode.LOCKED, 60, DAY_S, [NO_BACKUP]),
        (ExitCode.LOCKED, DAY_S, 2 * DAY_S, []),
        (ExitCode.OK, DAY_S, 60, []),
    ],
    ids=["it has just run", "it was just locked out", "it no longer runs", "it has not run since its installation"],
)
def test_failing_backup_is_passed_on_while_the_schedule_runs(
    monkeypatch, exit_code, run_age_s, installation_age_s, problems
):
    run = ScheduledRun(NOW - run_age_s, exit_code, None, interval_minutes=2, open_problems=(NO_BACKUP,))
    schedule = Schedule(is_installed=True, installed_at=NOW - installation_age_s, last_run=run)
    monkeypatch.setattr(run_history, "read_last_scheduled_run", lambda _env_file: run)
    monkeypatch.setattr(health, "read_schedule", lambda _env_file: schedule)

    assert list(health.find_open_problems(None, NOW)) == problems
