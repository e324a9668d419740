"""An emulator with real guests, and a real-time clock for homelab."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path

from pvelab.lab import Lab, LabSpec
from real.guests import RealGuests
from support.clock import SteppingClock

PACE = 0.2
"""The pace of the parts that stay emulated: Proxmox tasks and k3s."""


class RealClock(SteppingClock):
    def now(self) -> float:
        return time.time()

    def sleep(self, seconds: float) -> None:
        time.sleep(seconds)

    def advance(self, seconds: float) -> None:
        time.sleep(seconds)
        super().advance(0)  # a run in another process learns the time only from a listener


class RealLab(Lab):
    _guests = RealGuests
    _patience_s = 600.0

    def __init__(self, spec: LabSpec, folder: Path) -> None:
        super().__init__(spec, folder, pace=PACE)

    def wait_until(self, condition: Callable[[], object], timeout_s: float = 120.0) -> None:
        """`timeout_s` is real time."""
        super().wait_until(condition, timeout_s / PACE)
