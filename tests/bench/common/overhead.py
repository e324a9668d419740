"""Spares a benchmark in simulated time the work that the tests also leave out."""

import gc
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from support.quiet_ssh import asking_ssh_once, leave_empty_packets_unsent, leave_packets_unlogged


@contextmanager
def without_overhead() -> Iterator[None]:
    gc.freeze()
    gc.set_threshold(20_000)  # most objects are freed by reference counting before then
    leave_empty_packets_unsent()
    leave_packets_unlogged()
    with (
        tempfile.TemporaryDirectory(prefix="homelab-bench-") as directory,
        patch("subprocess.run", asking_ssh_once(subprocess.run, Path(directory))),
        patch("homelab.cli.remote_schedule.BRIEF_ANSWER_S", 120),  # a busy machine could use up these real seconds
    ):
        yield
