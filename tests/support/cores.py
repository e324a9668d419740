"""Which core a process of the tests works on, and which tests it begins with."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import TypeVar

T = TypeVar("T")


def stay_on_core(number: int) -> None:
    """Work on one core from now on, with all threads and children; numbers begin again after the last core.

    The tool, the lab and the threads of both take turns all the time. On one core that is a fifth less work than on
    two, where they wake each other across cores and wait for the interpreter's lock. In a batch job a thread goes on
    until it has to wait, not until it has sent something, which halves the switches. Without effect on macOS.
    """
    if hasattr(os, "sched_setaffinity"):
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[number % len(cores)]})
        with suppress(OSError):  # some sandboxes have no scheduling policies
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def spread_over_workers(long: Sequence[T], short: Sequence[T], workers: int) -> list[T]:
    """All tests, with an equal part of the long ones first in each worker's share, as `--dist worksteal` deals them."""
    ordered: list[T] = []
    for left in range(workers, 0, -1):
        share, of_long = (len(long) + len(short)) // left, len(long) // left
        ordered += [*long[:of_long], *short[: share - of_long]]
        long, short = long[of_long:], short[share - of_long :]
    return ordered
