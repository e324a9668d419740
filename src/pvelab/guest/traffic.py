"""What a guest sends, reads and writes, as its host counts it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from pvelab.network.machines import Traffic

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine

SENT_BYTES_PER_S = 2_000
WRITTEN_BYTES_PER_S = 40_000
LOGGED_BYTES_PER_S = 500
"""In emergency mode, a guest writes only its log."""
THRASHED_BYTES_PER_S = 50 << 20
READ_BYTES_PER_BOOT = 300 << 20
"""Afterwards, a guest reads only from its cache."""


@dataclass(slots=True, eq=False)
class Meter:
    """The counters of one QEMU process. They outlast a reboot of its guest."""

    read_at: float
    sent_bytes: float = 0.0
    read_bytes: int = 0
    written_bytes: float = 0.0
    was_sending: bool = False
    was_writing: bool = False
    is_qemu_blocked: bool = False

    def note_boot(self) -> None:
        """Count the reads of a boot."""
        self.read_bytes += READ_BYTES_PER_BOOT

    def read(self, machine: GuestMachine) -> Traffic:
        """Return the counters. Each has grown if the machine was active at this reading or the previous one.

        A kernel whose disks are blocked still answers on the network.
        """
        is_sending = bool(machine.address) and not machine.is_paused
        is_writing = machine.has_os and not (machine.is_paused or machine.disks_return)
        now = machine.clock.now()
        elapsed_s = max(now - self.read_at, 0)
        if is_sending or self.was_sending:
            self.sent_bytes += elapsed_s * SENT_BYTES_PER_S
        if is_writing or self.was_writing:
            bytes_per_s = LOGGED_BYTES_PER_S if machine.is_in_emergency_mode else WRITTEN_BYTES_PER_S
            self.written_bytes += elapsed_s * bytes_per_s
        if machine.is_thrashing:
            self.read_bytes += int(elapsed_s * THRASHED_BYTES_PER_S)
        self.read_at, self.was_sending, self.was_writing = now, is_sending, is_writing
        disk_bytes = None if self.is_qemu_blocked else (self.read_bytes, int(self.written_bytes))
        return Traffic(int(self.sent_bytes), disk_bytes)
