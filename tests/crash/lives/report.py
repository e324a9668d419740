"""Plays the life of a seed, and describes it if it fails. See `scripts/bench --lives`."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from typing import NamedTuple

from crash.lives.life import play
from crash.lives.oracle import Failure
from crash.lives.shrinking import shrink
from crash.lives.stage import Stage
from crash.lives.steps import draw_life


class LifeOrder(NamedTuple):
    seed: int
    kept: frozenset[int] | None = None
    """The numbers of the steps to play, or None for all."""
    shrinking_plays: int = 0


def try_life(stage: Stage, order: LifeOrder) -> list[str]:
    """Return the lines that tell how the life fails, or none.

    The transcript of a failure goes to a temporary file, because threads can make a replay end differently.
    """
    shape, steps = draw_life(order.seed)

    def play_only(numbers: Sequence[int]) -> Failure | None:
        return play(stage, shape, [steps[number] for number in numbers])

    numbers = [number for number in range(len(steps)) if order.kept is None or number in order.kept]
    failure = play_only(numbers)
    if failure is None:
        return []
    numbers = shrink(numbers, failure, play_only, order.shrinking_plays)
    if order.shrinking_plays:
        failure = play_only(numbers) or failure
    with tempfile.NamedTemporaryFile("w", prefix=f"life-{order.seed}-", suffix=".log", delete=False) as transcript:
        transcript.write("\n".join(stage.transcript))
    return [
        f"{failure.invariant}: {failure.detail}",
        str(shape),
        *(f"{number:3}  {steps[number]}" for number in numbers),
        f"All that homelab said is in {transcript.name}",
        f"To replay it, run: scripts/bench --life {order.seed} --keep {','.join(map(str, numbers))}",
    ]
