"""The cost of a call must not depend on how deep the stack happens to be."""

import resource

from homelab.runtime.process import call_with_reserved_stack

DEPTH = 400
CALLS = 1000


def descend(depth):
    """Make many calls at every depth, so that some of them are at the end of a block of frames."""
    if depth:
        for _ in range(CALLS):
            descend(0)
        descend(depth - 1)


def count_page_faults():
    before = resource.getrusage(resource.RUSAGE_THREAD).ru_minflt
    descend(DEPTH)
    return resource.getrusage(resource.RUSAGE_THREAD).ru_minflt - before


def test_calls_at_any_depth_do_not_map_new_memory_each_time():
    assert call_with_reserved_stack(count_page_faults) < CALLS
