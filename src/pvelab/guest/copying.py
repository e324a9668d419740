"""Commands whose copying takes simulated time (`cp`, `dd` and `rsync`), and `flock`, which serializes them."""

from __future__ import annotations

import asyncio
import os
import posixpath
import re
from collections.abc import Callable
from pathlib import PurePosixPath
from typing import TYPE_CHECKING

from pvelab.guest import ubuntu
from pvelab.guest.defects import Defect
from pvelab.network.machines import UsageError, read_options
from pvelab.shell import copies, coreutils
from pvelab.shell.command_line import NOT_FOUND, find_program, start

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.network.machines import Process
    from pvelab.shell.files import Entry

BYTES_PER_S = 100e6
_NOTICED_S = 0.1
"""Shorter copies are accumulated before the clock advances."""
_RSYNC_OPTIONS = (
    *("numeric-ids", "delete", "delete-excluded", "exclude=", "exclude-from=", "from0", "include="),
    *("existing", "update", "backup", "suffix="),
)
_PARTIAL = "some files/attrs were not transferred (see previous errors)"


def _seconds(guest: GuestMachine, size_bytes: int) -> float:
    slow = [how for how in guest.defect_values(Defect.SLOW_DISK) if isinstance(how, float)]
    return size_bytes / (slow[-1] if slow else BYTES_PER_S)


async def _work(guest: GuestMachine, seconds: float) -> None:
    """Let the time of a copy pass. Raises BrokenPipeError where the machine has no power at its end."""
    await guest.clock.sleep(seconds)
    if guest.is_off.is_set():
        raise BrokenPipeError


async def cp(guest: GuestMachine, process: Process) -> int:
    """cp, with the time that it takes"""
    source = next((process.path(word) for word in process.argv[1:] if not word.startswith("-")), "")
    if (
        guest.files.is_file(source)
        and (takes_s := _seconds(guest, guest.files.content(source).size_bytes)) > _NOTICED_S
    ):
        await _work(guest, takes_s)
    return await copies.cp(process)


async def dd(guest: GuestMachine, process: Process) -> int:
    """dd, and also `if=/dev/zero of=NAME bs=1M count=N`, as people measure a disk"""
    operands = dict(word.partition("=")[::2] for word in process.argv[1:])
    if operands.pop("if", "") != "/dev/zero":
        return await coreutils.dd(process)
    if operands.get("bs") != "1M" or not operands.get("count", "").isdecimal():
        raise UsageError("only bs=1M count=N is known here with if=")
    await _work(guest, _seconds(guest, int(operands["count"]) << 20))
    guest.files.write(process.path(operands["of"]), b"", process.user)
    return 0


async def rsync(guest: GuestMachine, process: Process) -> int:
    """rsync -aHAXSx [OPTION...] SOURCE[/] TARGET/: what differs in size or time is copied, one by one

    With the options in _RSYNC_OPTIONS; what --include names is never excluded.
    """
    if not guest.files.exists(ubuntu.RSYNC):
        process.print_error(f"{process.shell}: rsync: not found")
        return NOT_FOUND
    if process.argv[1:] == ["--version"]:
        process.print("rsync  version 3.2.7  protocol version 31")
        return 0
    options, words = read_options(process, "aHAXSx", _RSYNC_OPTIONS)
    if not options.keys() >= {"-a", "-H", "-A", "-X", "-S", "-x"} or len(words) != 2 or not words[1].endswith("/"):
        raise UsageError("only -aHAXSx [OPTION...] SOURCE[/] TARGET/ is known here")
    files, (source, target) = guest.files, (posixpath.normpath(process.path(word)) for word in words)
    top = "" if words[0].endswith("/") else f"/{posixpath.basename(source)}"
    if not files.is_folder(source):
        return _fail(process, f'[sender] change_dir "{source}" failed: No such file or directory (2)', _PARTIAL, 23)
    is_excluded = _filter(process, options)
    if top and is_excluded(top, is_folder=True):
        return 0
    target += top
    if not files.is_folder(target):
        if not files.is_folder(posixpath.dirname(target)):
            reason = f'[Receiver] mkdir "{target}" failed: No such file or directory (2)'
            return _fail(process, reason, "error in file IO", 11)
        files.make_folder(target)
    source, target = files.resolved(source), files.resolved(target)
    wanted = {""}
    for path in copies.within(files, source)[1:]:
        name, is_folder = path[len(source) :], files.entry(path, follow=False).is_folder
        if name.rpartition("/")[0] in wanted and not is_excluded(top + name, is_folder=is_folder):
            wanted.add(name)
    if "--existing" in options:
        wanted = {name for name in wanted if files.exists(target + name)}
    for path in reversed(copies.within(files, target)) if "--delete" in options else ():
        name = path[len(target) :]
        is_protected = "--delete-excluded" not in options and any(
            is_excluded(f"{top}{part}", is_folder=files.is_folder(f"{target}{part}"))
            for part in (name, *map(str, PurePosixPath(name).parents[:-1]))
            if name
        )
        if name not in wanted and not is_protected and not files.mount_at(path):
            if files.entry(path, follow=False).is_folder and files.names(path):
                continue  # something in it is protected
            (files.remove_folder if files.entry(path, follow=False).is_folder else files.remove)(path)
    lost, pending_s = False, 0.0
    for name in sorted(wanted):
        try:
            entry = files.entry(source + name, follow=False)
        except FileNotFoundError:
            process.print_error(f'file has vanished: "{source}{name}"')
            lost = True
            continue
        there = _find_unchanged(guest, target + name, entry)
        if entry.content and not there and files.is_file(target + name):
            if "--update" in options and files.entry(target + name).modified > entry.modified:
                continue
            if "--backup" in options:
                files.rename(target + name, target + name + options.get("--suffix", "~"))
        if entry.content and not there:
            pending_s += _seconds(guest, entry.content.allocated_bytes)
        if pending_s > _NOTICED_S:
            await _work(guest, pending_s)
            pending_s = 0.0
        try:
            _put(guest, target + name, entry, there)
        except OSError as failed:
            reason = f'[receiver] write failed on "{target}{name}": {failed.strerror} ({failed.errno})'
            return _fail(process, reason, "error in file IO", 11)
    if lost:
        process.print_error(
            "rsync warning: some files vanished before they could be transferred (code 24) at main.c(1347)"
        )
    return 24 if lost else 0


def _filter(process: Process, options: dict[str, str]) -> Callable[..., bool]:
    """Return a test for excluded paths, in which / is the root of the copy. Raises UsageError."""
    excluded = options.get("--exclude", "").splitlines()
    if "--exclude-from" in options:
        text = os.fsdecode(process.machine.files.read(process.path(options["--exclude-from"])))
        excluded += filter(None, text.split("\0" if "--from0" in options else "\n"))

    def matches(pattern: str, path: str, *, is_folder: bool) -> bool:
        if re.search(r"[*?\[]", pattern):  # only then is a backslash an escape character
            pattern = re.sub(r"\\(.)", r"[\1]", pattern)
        return (is_folder or not pattern.endswith("/")) and PurePosixPath(path).match(pattern)

    def is_excluded(path: str, *, is_folder: bool) -> bool:
        is_included = any(matches(one, path, is_folder=is_folder) for one in options.get("--include", "").splitlines())
        return not is_included and any(matches(one, path, is_folder=is_folder) for one in excluded)

    return is_excluded


def _find_unchanged(guest: GuestMachine, path: str, wanted: Entry) -> Entry | None:
    """Return the existing entry if it needs no copy: a file of equal size and time, the same link, or a directory."""
    files = guest.files
    if posixpath.basename(path) not in files.names(posixpath.dirname(path)):
        return None
    there = files.entry(path, follow=False)
    if there.content and wanted.content:
        same = (there.content.size_bytes, there.modified) == (wanted.content.size_bytes, wanted.modified)
    else:
        same = (there.is_folder, there.target) == (wanted.is_folder, wanted.target)
    return there if same else None


def _put(guest: GuestMachine, path: str, wanted: Entry, there: Entry | None) -> None:
    """Make a path match an entry. Raises OSError."""
    files = guest.files
    if there is None and posixpath.basename(path) in files.names(posixpath.dirname(path)):
        is_folder = files.entry(path, follow=False).is_folder
        files.remove_folder(path, tree=True) if is_folder else files.remove(path)
    if wanted.target:
        if there is None:
            files.make_link(path, wanted.target)
        return
    if there is None and wanted.content:
        files.write(path, wanted.content)
    elif there is None:
        files.make_folder(path)
    files.change(path, mode=wanted.mode, owner=wanted.owner, modified=wanted.modified)


def _fail(process: Process, reason: str, summary: str, code: int) -> int:
    where = {23: "main.c(1347) [sender=3.2.7]"}.get(code, "receiver.c(401) [receiver=3.2.7]")
    process.print_error(f"rsync: {reason}")
    process.print_error(f"rsync error: {summary} (code {code}) at {where}")
    return code


async def flock(guest: GuestMachine, process: Process) -> int:
    """flock FILE PROGRAM [ARGUMENT...]: wait until nobody else has the lock"""
    match process.argv[1:]:
        case [name, program, *_] if not name.startswith("-"):
            path = process.path(name)
        case _:
            raise UsageError("only a file and a program are known here", 64)
    if not guest.files.exists(path):
        try:
            guest.files.write(path, b"", process.user)
        except OSError as failed:
            process.print_error(f"flock: cannot open lock file {name}: {failed.strerror}")
            return 66
    async with guest.locks.setdefault(path, asyncio.Lock()):
        process.argv = process.argv[2:]
        if find_program(process, program):
            return await start(process)
    process.print_error(f"flock: failed to execute {program}: No such file or directory")
    return 69
