"""`systemd-tmpfiles`, for the lines that write to an existing file. The emulated kernel has no lru_gen."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pvelab.network.machines import UsageError

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process


async def systemd_tmpfiles(guest: GuestMachine, process: Process) -> int:
    """systemd-tmpfiles --create FILE"""
    match process.argv[1:]:
        case ["--create", path] if process.user == "root" and guest.files.is_file(path):
            lines = guest.files.read(path).decode().splitlines()
        case _:
            raise UsageError("only --create with an existing file, as root, is known here")

    for line in lines:
        match line.split():
            case [] | ["#", *_]:
                pass
            case ["w-", target, "-", "-", "-", "-", value]:
                if guest.files.is_file(target):  # it is not truncated
                    guest.files.write(target, value.encode() + guest.files.read(target)[len(value) :])
            case _:
                raise UsageError("only lines of the type w- are known here")
    return 0
