"""How lives are drawn and shrunk, and how hints are found. A mistake here would look like a pass."""

import pytest

from crash.hints import find_hints
from crash.lives.life import Life
from crash.lives.oracle import Failure
from crash.lives.shrinking import shrink
from crash.lives.steps import REBUILD_HUNG_VMS, SYSTEM_REPLICAS, TEXTS, Laptop, draw_life

LIVES = [draw_life(seed) for seed in range(200)]


def test_seed_always_gives_the_same_life():
    assert draw_life(17) == LIVES[17] != LIVES[18]


def test_every_kind_of_step_is_drawn_and_can_be_played():
    kinds = {step.kind for _, steps in LIVES for step in steps if str(step)}

    assert kinds == set(TEXTS)
    assert all(callable(getattr(Life, kind)) for kind in kinds)


def test_every_trait_of_the_laptop_varies():
    laptops = [shape.laptop for shape, _ in LIVES if shape.laptop]

    assert all({getattr(laptop, trait) for laptop in laptops} == {True, False} for trait in Laptop._fields)


def test_homes_are_drawn_with_and_without_the_settings_of_init():
    drawn = {(shape.has_vip, shape.settings) for shape, _ in LIVES}

    assert drawn >= {(False, ()), (False, (REBUILD_HUNG_VMS,)), (True, (REBUILD_HUNG_VMS, SYSTEM_REPLICAS))}


def test_half_of_the_lives_are_in_the_home_of_the_quick_start():
    assert sum(shape.is_quick_start for shape, _ in LIVES) == len(LIVES) / 2


def play_with_cause(numbers):
    """Steps 3 and 11 together lose data. Without step 3, step 7 breaks another invariant."""
    if 3 in numbers and 11 in numbers:
        return Failure("data lost", "", numbers.index(11) + 1)
    return Failure("noise", "", numbers.index(7) + 1) if 7 in numbers and 3 not in numbers else None


@pytest.mark.parametrize(("max_plays", "kept"), [(30, [3, 11]), (0, list(range(12)))])
def test_shrinking_keeps_only_what_breaks_the_same_invariant(max_plays, kept):
    numbers = list(range(20))

    assert shrink(numbers, play_with_cause(numbers), play_with_cause, max_plays) == kept


@pytest.mark.parametrize(
    ("text", "hints"),
    [
        ("To start it, run:\n    homelab --env /a.env start vm1\n", ["homelab start vm1"]),
        ("  poetry run python -m homelab.main --env /a.env\n", ["homelab"]),
        ("Run `homelab --env /a.env plan`, then:\n  qm unlock 100  # on pve1", ["homelab plan", "qm unlock 100"]),
        ("After an edit, run:\n    homelab schedule\n  homelab keeps checking.", ["homelab schedule"]),
        ("  qm terminal 100\n  kubectl describe node vm1\n", []),
    ],
)
def test_hints_are_the_commands_that_can_change_something(text, hints):
    assert find_hints(text) == hints
