"""Runs in the VM, and plays an app for the trial in memory.py: `hold MIB`, `run FILE` or `leak SECONDS`."""

import mmap
import signal
import sys
import time
from pathlib import Path

MIB = 2**20


def hold(size_mib: str) -> None:
    """Keep a constant amount of memory, as a well-behaved app does."""
    _memory = b"x" * (int(size_mib) * MIB)
    signal.pause()


def run(file: str) -> None:
    """Keep using every page of a file, as k3s uses its large binary. The kernel may drop these pages."""
    with Path(file).open("rb") as opened, mmap.mmap(opened.fileno(), 0, prot=mmap.PROT_READ) as program:
        while True:
            _pages = program[:: mmap.PAGESIZE]
            time.sleep(0.2)


def leak(limit_s: str) -> None:
    """Take another 10 MiB each second. The kernel ends this after the limit, even if the VM hangs."""
    signal.alarm(int(limit_s))
    memory = []
    while True:
        memory.append(b"x" * MIB)
        time.sleep(0.1)


if __name__ == "__main__":
    {"hold": hold, "run": run, "leak": leak}[sys.argv[1]](sys.argv[2])
