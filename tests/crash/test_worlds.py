"""A sample of the random worlds. `scripts/bench --world N` replays one with homelab's output."""

from __future__ import annotations

import pytest

from crash.arena import Arena
from crash.damage import find_damage
from crash.hazard_run import HazardRun
from crash.hazard_worlds import draw_hazard_world
from crash.world_run import WorldRun
from crash.worlds import draw_world


@pytest.mark.parametrize("number", [*range(1, 6), 138, 263])
def test_random_world_breaks_no_invariant(wide_arena: Arena, number: int) -> None:
    setting = draw_world(number)

    wrong = WorldRun(wide_arena, setting).problems()

    assert not wrong, "\n".join((str(setting), *wrong))


@pytest.mark.parametrize(
    "number", [44, 97, 420], ids=["borrowed disk", "crash during the drain of stop", "new computer"]
)
def test_command_that_meets_a_hazard_does_no_damage(wide_arena: Arena, number: int) -> None:
    world = HazardRun(wide_arena, draw_hazard_world(number))

    wrong = world.problems()

    assert not wrong, "\n".join((str(world.setting), *wrong))
    assert world.events.total() > 0


def test_second_writer_and_lost_quorum_count_as_damage(wide_arena: Arena) -> None:
    wide_arena.begin("self-founded")
    lab = wide_arena.lab
    before = lab.vitals()
    lab.power_off(100)
    assert list(find_damage(before, lab.vitals())) == []

    lab.power_off(101)
    lab.shell("pve3", f"qm create 900 --scsi1 {lab.system_disk(102)}; qm start 900")

    shared_disk, lost_quorum = find_damage(before, lab.vitals())
    assert ("two running VMs" in shared_disk, "quorum" in lost_quorum) == (True, True)
