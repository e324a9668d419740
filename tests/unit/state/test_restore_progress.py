"""Which steps of an unfinished restore still count when it is resumed."""

from __future__ import annotations

from pathlib import Path

import pytest

from homelab.model import DAY_S, VmFacts
from homelab.state.journal import Journal
from homelab.state.restore_progress import Hold, Progress, Step
from support.changes import replace
from support.clock import SteppingClock
from unit.builders import vm


def running_for(uptime_s: int) -> VmFacts:
    return replace(vm(), status=replace(vm().status, status="running", qmpstatus="running", uptime_s=uptime_s))


@pytest.mark.parametrize(
    ("step", "age_s", "uptime_s", "backup", "hold"),
    [
        (Step.TAKEN, 60, 55, "same", Hold(Step.TAKEN, may_run_k3s=True)),
        (Step.TAKEN, DAY_S, DAY_S - 5, "same", Hold(Step.TAKEN, may_run_k3s=False)),
        (Step.TAKEN, 600, 60, "same", None),
        (Step.PREPARED, DAY_S, DAY_S + 30, "same", Hold(Step.PREPARED, may_run_k3s=False)),
        (Step.PREPARED, 60, 50, "same", None),
        (Step.LOADED, DAY_S, DAY_S + 30, "same", Hold(Step.LOADED, may_run_k3s=True)),
        (Step.LOADED, 60, 50, "same", None),
        (Step.LOADED, 60, 90, "other", Hold(Step.TAKEN, may_run_k3s=True)),
        (Step.LOADED, DAY_S, DAY_S + 30, "other", Hold(Step.TAKEN, may_run_k3s=False)),
    ],
)
def test_step_counts_only_until_the_vm_restarts(
    tmp_path: Path, step: Step, age_s: int, uptime_s: int, backup: str, hold: Hold | None
) -> None:
    clock = SteppingClock()
    journal = Journal(tmp_path / "journal.jsonl", clock)
    server = running_for(uptime_s)
    Progress(journal, "same").note(step, "server", server.config)
    clock.sleep(age_s)

    assert Progress(journal, backup).hold_on("server", server) == hold


@pytest.mark.parametrize(("step", "details"), [(Step.TAKEN, {"is_running": True}), (Step.PREPARED, {})])
def test_restart_soon_after_the_restore_started_the_vm_is_noticed(
    tmp_path: Path, step: Step, details: dict[str, bool]
) -> None:
    clock = SteppingClock()
    progress = Progress(Journal(tmp_path / "journal.jsonl", clock), "backup")
    server = running_for(10)
    progress.note(Step.TAKEN, "server", server.config)
    progress.note(step, "server", server.config, **details)
    clock.sleep(30)

    assert progress.hold_on("server", server) is None
