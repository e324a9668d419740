"""When a short failure has returned often enough to be reported."""

import pytest

from homelab.alerts import wait
from homelab.model.failure_history import FailureHistory
from homelab.state.schedule import failures
from support.clock import START


@pytest.mark.parametrize(
    ("count", "gap_minutes", "how_often"),
    [
        (2, 10, ""),
        (3, 10, "at least 3 times within an hour"),
        (5, 40, ""),
        (6, 40, "at least 6 times within a day"),
        (6, 287, "at least 6 times within a day"),
        (20, 288, ""),
    ],
)
def test_three_short_failures_in_an_hour_or_six_in_a_day_are_due_at_once(count, gap_minutes, how_often):
    history = FailureHistory()
    for number in range(count):
        now = START + 60 * gap_minutes * number
        history = wait.follow(wait.follow(history, now, is_failing=False), now, is_failing=True)

    assert (wait.describe_flapping(history, now), wait.is_due(history, now)) == (how_often, bool(how_often))


def test_history_that_an_earlier_version_stored_is_read(tmp_path):
    (tmp_path / failures.FILE).write_text('{"pve1": {"began_at": [5], "is_failing": true, "is_reported": true}}')

    assert failures.read(tmp_path, START) == {"pve1": FailureHistory((5,), is_failing=True, is_reported=True)}
