"""Pins test workers to CPU cores, and distributes the long tests among them."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from typing import TypeVar

T = TypeVar("T")


def stay_on_core(number: int) -> None:
    """Pin this process, its threads and its children to one core. The number wraps around after the last core.

    The threads of homelab and the emulator constantly alternate. One core needs a fifth less CPU time than two, where
    they wake each other across cores and contend for the GIL. Batch scheduling lets a thread run until it blocks, which
    halves the context switches. This has no effect on macOS.
    """
    if hasattr(os, "sched_setaffinity"):
        cores = sorted(os.sched_getaffinity(0))
        os.sched_setaffinity(0, {cores[number % len(cores)]})
        with suppress(OSError):  # some sandboxes have no scheduling policies
            os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


def spread_over_workers(long: Sequence[T], short: Sequence[T], workers: int) -> list[T]:
    """Order the tests so that each worker's share under `--dist worksteal` starts with equally many long ones."""
    ordered: list[T] = []
    for left in range(workers, 0, -1):
        share, of_long = (len(long) + len(short)) // left, len(long) // left
        ordered += [*long[:of_long], *short[: share - of_long]]
        long, short = long[of_long:], short[share - of_long :]
    return ordered
