"""The arenas that the tests of one worker share."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from crash.arena import Arena
from crash.worlds import WORLD_SPEC


@pytest.fixture(scope="session")
def arena() -> Iterator[Arena]:
    yield from _arena(Arena())


@pytest.fixture(scope="session")
def wide_arena() -> Iterator[Arena]:
    """An arena with four nodes."""
    yield from _arena(Arena(WORLD_SPEC))


def _arena(arena: Arena) -> Iterator[Arena]:
    arena.tool.polls_sparsely = True
    arena.start()
    try:
        yield arena
    finally:
        arena.close()
