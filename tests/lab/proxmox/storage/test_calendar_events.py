"""The times of a backup job's schedule."""

from itertools import islice

import pytest

from pvelab.proxmox.rules.calendar_events import list_times

MONDAY_JANUARY_1 = 1_704_067_200


@pytest.mark.parametrize(
    ("schedule", "hours"),
    [
        ("daily", [24, 48]),
        ("2,22:30", [2.5, 22.5]),
        ("*/30", [0.5, 1]),
        ("tue..fri 01:00", [25, 49]),
        ("sun", [6 * 24, 13 * 24]),
        ("monthly", [31 * 24, 60 * 24]),
    ],
)
def test_schedule_gives_the_times_after_its_start(schedule, hours):
    assert [(time - MONDAY_JANUARY_1) / 3600 for time in islice(list_times(schedule, MONDAY_JANUARY_1), 2)] == hours


@pytest.mark.parametrize("schedule", ["yearly", "25:00", "2030-01-01 01:00"])
def test_other_schedules_are_rejected(schedule):
    with pytest.raises(ValueError, match=r"."):
        next(list_times(schedule, 0))
