"""Progress messages while directories are copied to a data disk."""

from __future__ import annotations

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.k3s_manager.data_disk.migrate import DataMigrator
from homelab.model import GIB, MIB
from homelab.runtime.durations import format_rough_duration
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done


@pytest.mark.parametrize(("unit", "copied", "text"), [(GIB, 1, "1 GiB of 2 GiB"), (MIB, 3, "2 MiB of 2 MiB")])
def test_what_the_disk_had_before_does_not_count_as_copied(unit: int, copied: int, text: str) -> None:
    used, said = 20, list[str]()

    def respond(line: str, _: bytes) -> CommandResult:
        nonlocal used
        if "is-active" in line and any("systemd-run" in one for one in shell.commands) and used == 20:
            used += copied
            return done("active\n")
        return done(f"Used\n{used * unit}\n" if " df " in line else "0\n")

    shell = FakeShell(respond)

    DataMigrator(shell, "VM", SteppingClock(), said.append).run_all(["true"], 2 * unit)

    assert said == [f"{text} copied"]


def test_time_left_is_estimated_from_the_speed_so_far() -> None:
    clock, said = SteppingClock(), list[str]()
    used_gib = 0

    def respond(line: str, _: bytes) -> CommandResult:
        nonlocal used_gib
        if "is-active" in line and any("systemd-run" in one for one in shell.commands) and not used_gib:
            clock.advance(300)
            used_gib = 1
            return done("active\n")
        return done(f"Used\n{used_gib * GIB}\n" if " df " in line else "0\n")

    shell = FakeShell(respond)

    DataMigrator(shell, "VM", clock, said.append).run_all(["true"], 3 * GIB)

    assert said == [f"1 GiB of 3 GiB copied, {format_rough_duration(600)} left"]
