"""The inotify defaults are minimums."""

from __future__ import annotations

import pytest

from homelab.guest.new_os.defaults import drop_exceeded_limits

MINIMUMS = "# comment\na.instances = 1024\na.watches = 524288\n"


@pytest.mark.parametrize(
    ("current", "expected"),
    [
        ("a.instances = 128\na.watches = 30000\n", MINIMUMS),
        ("a.instances = 1024\na.watches = 524288\n", MINIMUMS),
        ("a.instances = 128\na.watches = 1048576\n", "# comment\na.instances = 1024\n"),
        ("a.instances = 8192\na.watches = 1048576\n", "# comment\n"),
    ],
)
def test_higher_limit_is_never_lowered(current: str, expected: str) -> None:
    assert drop_exceeded_limits(MINIMUMS, current) == expected
