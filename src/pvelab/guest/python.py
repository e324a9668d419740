"""`python3`, for the one program that guests are sent: SQLite's own copy of a database that is in use."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING

from pvelab.machine import Misused

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.machine import Process

COPY_DATABASE = (
    'import sqlite3,sys; s=sqlite3.connect(f"file:{sys.argv[1]}?mode=ro",uri=True); c=sqlite3.connect(sys.argv[2]); '
    's.backup(c); print(c.execute("pragma quick_check").fetchone()[0]); c.close()'
)
_TRACEBACK = 'Traceback (most recent call last):\n  File "<string>", line 1, in <module>\nsqlite3.{}: {}'


async def python3(guest: GuestMachine, process: Process) -> int:
    """`python3 -c PROGRAM DATABASE COPY`"""
    if process.argv[1:3] != ["-c", COPY_DATABASE] or len(process.argv) != 5:
        raise Misused("only the program that copies a database of SQLite is known here")
    source, copy = map(process.path, process.argv[3:])
    try:
        with closing(sqlite3.connect(":memory:")) as database:
            database.deserialize(content := guest.files.read(source, process.user))
            (verdict,) = database.execute("pragma quick_check").fetchone()
        guest.files.write(copy, content, process.user)
    except OSError:
        process.complain(_TRACEBACK.format("OperationalError", "unable to open database file"))
        return 1
    except sqlite3.Error as problem:
        process.complain(_TRACEBACK.format(type(problem).__name__, problem))
        return 1
    process.print(verdict)
    return 0
