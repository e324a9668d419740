"""A restored Node keeps the address from the backup until k3s' cloud controller has started."""

from types import SimpleNamespace
from typing import Any

import pytest

from homelab.k3s_manager.backup.restore import wait_for_new_address
from support.clock import SteppingClock
from unit.builders import k3s_node

OLD, NEW = "192.168.4.80", "192.168.4.82"


@pytest.mark.parametrize(("updated_after_s", "is_updated"), [(0, True), (90, True), (86400, False)])
def test_restore_waits_a_limited_time_for_the_node_to_drop_its_old_address(
    updated_after_s: int, is_updated: bool
) -> None:
    clock = SteppingClock()
    updated_at = clock.now() + updated_after_s
    server: Any = SimpleNamespace(
        nodes=lambda: (k3s_node("one", addresses=(NEW if clock.now() >= updated_at else OLD, "one")),)
    )

    assert wait_for_new_address(server, "one", OLD, clock) is is_updated
