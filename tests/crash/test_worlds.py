"""A sample of the random worlds. `scripts/bench --world N` replays one with homelab's output."""

from __future__ import annotations

import pytest

from crash.arena import Arena
from crash.world_run import WorldRun
from crash.worlds import draw_world


@pytest.mark.parametrize("number", [*range(1, 12), 138, 263])
def test_random_world_breaks_no_invariant(wide_arena: Arena, number: int) -> None:
    setting = draw_world(number)

    wrong = WorldRun(wide_arena, setting).problems()

    assert not wrong, "\n".join((str(setting), *wrong))
