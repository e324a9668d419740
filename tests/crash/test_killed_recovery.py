"""A sample of the kills that `scripts/bench --killed-recovery` tries."""

from crash.arena import Arena
from crash.killed_recovery import play
from support.recovery_killer import Point


def test_recovery_that_is_killed_during_its_restore_is_left_alone_by_the_schedule_and_resumes() -> None:
    with Arena() as arena:
        wrong = play(arena, "deleted-vm", Point("during", step=1))

    assert not wrong, wrong
