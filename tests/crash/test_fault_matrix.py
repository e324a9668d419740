"""When any request fails, no VM is lost, the other nodes are finished, and the next run recovers."""

from __future__ import annotations

import pytest

from crash.arena import Arena
from crash.faults import with_fault, without_fault
from crash.known_failures import known_failures, reason_for
from crash.stories import STORIES

KNOWN = known_failures()
SAMPLED = [("stuck", "auto", 316), ("stuck", "ssh", 316), ("no-bus", "auto", 596), ("led-elsewhere", "auto", 628)]
"""Each scenario with its transport and sampling interval. `scripts/bench --fault-matrix` tries every fault."""


@pytest.mark.parametrize(("story", "via", "each"), SAMPLED)
def test_failed_request_loses_no_vm_and_the_next_run_recovers(arena: Arena, story: str, via: str, each: int) -> None:
    reference = without_fault(arena, STORIES[story], via)
    wrong = []

    for fault in list(reference.faults)[::each]:
        name = f"fault {story} {via} {fault}"
        if not reason_for(name, KNOWN):
            problems = with_fault(arena, reference, fault)
            wrong += ["\n    ".join((name, *problems))] if problems else []

    assert not wrong, "\n".join(wrong)
