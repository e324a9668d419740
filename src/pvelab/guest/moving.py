"""The one shell line with variables that a guest knows. It moves a file into a folder, but through no link."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pvelab.shell.coreutils import COMMANDS

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process

MOVE_INSIDE = 'cd -P "$1" && top=$PWD && cd -P ".$2" && [ "$PWD" = "$top$2" ] && mv -n -T "$3" "./$4"'
FAILED, CD_FAILED = 1, 2


async def sh(guest: GuestMachine, process: Process) -> int:
    """`sh`, also as sh -c MOVE_INSIDE sh TOP FOLDER SOURCE NAME. As in coreutils 9.1, a taken name is no error."""
    if process.argv[1:4] != ["-c", MOVE_INSIDE, "sh"]:
        return await COMMANDS["sh"](process)

    top, folder, source, name = process.argv[4:]
    files = guest.files
    if not files.is_folder(top + folder):
        process.print_error(f"sh: 1: cd: can't cd to {f'.{folder}' if files.is_folder(top) else top}")
        return CD_FAILED
    if files.resolved(top + folder) != files.resolved(top) + folder:
        return FAILED
    if name in files.names(top + folder, process.user):
        return 0
    process.argv = ["mv", "-T", source, f"{top}{folder}/{name}"]
    return await COMMANDS["mv"](process)
