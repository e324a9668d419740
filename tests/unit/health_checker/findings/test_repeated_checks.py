"""A daily check that has found an error is repeated, and a frequent schedule waits for that before it alerts."""

from unittest.mock import Mock

import pytest

from homelab.context import Context
from homelab.errors import Problem
from homelab.health_checker.findings import repeated_checks
from homelab.health_checker.findings.checks import CHECKS
from homelab.model import RunResult, Severity
from homelab.model.health import Health, HealthFinding, HealthKind
from homelab.report.text import ALL_NODES
from support.clock import START, SteppingClock

KIND = HealthKind.VM_NETWORK
CUT_OFF = HealthFinding(KIND, "vm1", Severity.ERROR, Problem("vm1 is cut off"), label="pve1")
WELL = Health(checked=frozenset({KIND}))
FAILED = WELL._replace(findings=(CUT_OFF,))
WARNED = WELL._replace(findings=(CUT_OFF._replace(severity=Severity.WARNING),))
SKIPPED = Health()


def run_at(minute, state_dir, *, is_frequent=True, is_cron=True):
    parts = {"config": Mock(**{"request.is_frequent": is_frequent}), "report": Mock(is_cron=is_cron)}
    return Mock(Context, clock=SteppingClock(START + 60 * minute), state_dir=state_dir, result=RunResult(), **parts)


def list_repeated(context):
    return [check.kind for check in repeated_checks.list_checks(context) if check not in CHECKS]


STORIES = {
    "it passes": [(0, FAILED, "waits"), (4, SKIPPED, "waits"), (5, WELL, "repeats"), (60, SKIPPED, "")],
    "it lasts": [(0, FAILED, "waits"), (5, FAILED, "repeats"), (19, SKIPPED, ""), (20, WELL, "repeats")],
    "every run finds it": [(0, FAILED, "waits"), (4, FAILED, "waits"), (6, FAILED, "repeats"), (8, FAILED, "")],
    "only a warning": [(0, WARNED, ""), (60, SKIPPED, "")],
    "it cannot tell": [(0, FAILED, "waits"), (5, SKIPPED, "repeats"), (7, SKIPPED, ""), (20, WELL, "repeats")],
    "its vm is off": [(0, FAILED, "waits"), (5, WELL._replace(unseen={"pve1"}), "repeats"), (20, WELL, "repeats")],
    "another vm is off": [(0, FAILED, "waits"), (5, WELL._replace(unseen={"pve2"}), "repeats"), (20, SKIPPED, "")],
}


@pytest.mark.parametrize("runs", STORIES.values(), ids=STORIES)
def test_failed_check_is_confirmed_after_five_minutes_and_then_repeated_every_fifteen(tmp_path, runs):
    for minute, health, expected in runs:
        context = run_at(minute, tmp_path)
        repeats = list_repeated(context) == [KIND]

        repeated_checks.record(context, health)

        waits = context.result.excused_warnings == {KIND.value}
        assert "repeats" * repeats + "waits" * waits == expected, minute


@pytest.mark.parametrize(
    ("options", "repeated"), [({"is_frequent": False}, [KIND]), ({"is_cron": False}, [])], ids=["hourly", "manual"]
)
def test_only_a_frequent_schedule_waits_and_only_a_schedule_repeats(tmp_path, options, repeated):
    first = run_at(0, tmp_path, **options)

    repeated_checks.record(first, FAILED)

    assert (first.result.excused_warnings, list_repeated(run_at(60, tmp_path))) == (set(), repeated)


def test_no_check_is_repeated_while_a_host_may_be_rebooting(tmp_path):
    repeated_checks.record(run_at(0, tmp_path), FAILED)
    context = run_at(5, tmp_path)
    context.result.muted_labels.add(ALL_NODES)

    assert list_repeated(context) == []


def test_error_that_cannot_be_stored_does_not_wait(tmp_path):
    (tmp_path / "file").touch()
    context = run_at(0, tmp_path / "file")

    repeated_checks.record(context, FAILED)

    assert context.result.excused_warnings == set()
