"""What is said while folders are copied to a data disk."""

from __future__ import annotations

from homelab.k3s_manager.member_data.moving import Mover
from homelab.model import GIB
from homelab.remote.ssh import Result
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done


def test_what_the_disk_had_before_does_not_count_as_copied() -> None:
    used_gib, said = 20, list[str]()

    def respond(line: str, _: bytes) -> Result:
        nonlocal used_gib
        if "is-active" in line and any("systemd-run" in one for one in shell.commands) and used_gib == 20:
            used_gib += 1
            return done("active\n")
        return done(f"Used\n{used_gib * GIB}\n" if " df " in line else "0\n")

    shell = FakeShell(respond)

    Mover(shell, "VM", SteppingClock(), said.append).run_all(["true"], 2 * GIB)

    assert said == ["VM: 1.0 of 2.0 GiB copied"]
