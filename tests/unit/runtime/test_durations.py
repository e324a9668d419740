"""The notation of durations."""

import pytest

from homelab.model.notice import DURATION
from homelab.runtime.durations import format_duration, format_rough_duration


@pytest.mark.parametrize(
    ("seconds", "exact", "rough"),
    [
        (-1, "0s", "0s"),
        (0.4, "0s", "0s"),
        (60, "1m", "1m"),
        (90, "1m 30s", "1m 30s"),
        (372, "6m 12s", "6m"),
        (3601, "1h", "1h"),
        (18_900, "5h 15m", "5h"),
        (3_500_000, "40d 12h", "40d"),
    ],
)
def test_duration_has_at_most_two_units(seconds: float, exact: str, rough: str) -> None:
    assert (format_duration(seconds), format_rough_duration(seconds)) == (exact, rough)
    assert DURATION.findall(f"k3s took {exact}.") == [exact]
