"""Malformed responses cause no traceback, no error without a fix, and no lost or duplicate VM."""

from __future__ import annotations

from random import Random

import pytest

from crash.arena import Arena
from crash.bad_answers import BadAnswer, BadAnswers, with_bad_answers
from crash.faults import without_fault
from crash.stories import STORIES, WIRES

KINDS = 8
SEED = 4


@pytest.mark.parametrize("via", WIRES)
def test_malformed_response_never_deletes_or_duplicates_a_vm(arena: Arena, via: str) -> None:
    reference = without_fault(arena, STORIES["stuck"], via)
    chance, problems = Random(SEED), []

    for kind in chance.sample(reference.kinds, KINDS):
        spoilt = BadAnswers(kind, BadAnswer.drawn(chance), times=chance.randrange(2))
        problems += [f"{spoilt}: {problem}" for problem in with_bad_answers(arena, reference, spoilt)]

    assert not problems, "\n".join(problems)
