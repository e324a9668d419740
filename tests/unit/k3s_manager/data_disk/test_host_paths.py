"""Whether the data disk has room for the host paths of pods."""

import pytest

from homelab.k3s_manager.data_disk.host_paths import MAX_USAGE_PERCENT, find_space_blockers
from support.fake_shell import FakeShell, done


@pytest.mark.parametrize(
    ("usage", "is_blocked"),
    [
        (f"1B-blocks Used\n100 {MAX_USAGE_PERCENT - 10}\n", False),
        (f"1B-blocks Used\n100 {MAX_USAGE_PERCENT - 9}\n", True),
        ("1B-blocks Used\n- -\n", True),
        ("", True),
    ],
)
def test_move_is_blocked_unless_the_disk_is_known_to_have_room(usage, is_blocked):
    blockers = list(find_space_blockers(FakeShell(lambda *_: done(usage)), needed_bytes=10))

    assert bool(blockers) == is_blocked
