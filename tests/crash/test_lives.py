"""A sample of the random lives. `scripts/bench --life SEED` replays one with homelab's output."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from crash.lives.life import play
from crash.lives.report import LifeOrder, try_life
from crash.lives.stage import Stage
from crash.lives.steps import Layout, Shape, Step


@pytest.fixture
def stage() -> Iterator[Stage]:
    with Stage() as started:
        yield started


@pytest.mark.parametrize("seed", [4, 7])
def test_random_life_ends_with_a_healthy_and_quiet_cluster(stage: Stage, seed: int) -> None:
    wrong = try_life(stage, LifeOrder(seed))

    assert not wrong, "\n".join((*wrong, *stage.transcript))


def test_accepted_loss_of_quorum_counts_as_damage(stage: Stage) -> None:
    steps = [Step("crash", 1), Step("command", 2, "stop {vm} --yes"), Step("heed")]

    failure = play(stage, Shape(Layout.THREE_SERVERS), steps)

    assert (failure.invariant, failure.played) == ("damage", 2)
