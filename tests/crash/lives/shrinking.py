"""Shortens a life that fails, so that its cause is easy to see."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from crash.lives.oracle import Failure


def shrink(
    numbers: Sequence[int], failure: Failure, play: Callable[[Sequence[int]], Failure | None], max_plays: int
) -> list[int]:
    """Drop ever smaller groups of steps while the same invariant fails, and return the numbers of the rest."""
    kept = list(numbers[: failure.played])
    size = max(len(kept) // 2, 1)
    while size:
        for group in [kept[start : start + size] for start in range(0, len(kept), size)]:
            rest = [number for number in kept if number not in group]
            if rest == kept:
                continue
            if max_plays == 0:
                return kept
            max_plays -= 1
            again = play(rest)
            if again and again.invariant == failure.invariant:
                kept = rest[: again.played]
        size = min(size // 2, max(len(kept) // 2, 1))
    return kept
