"""`find` from GNU findutils 4.9, limited to tests that must all match, followed by actions."""

from __future__ import annotations

import errno
import os
import posixpath
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from functools import partial

from pvelab.network.machines import Process, UsageError
from pvelab.shell.files import Entry, FileSystem

_ESCAPES = {"0": "\0", "n": "\n", "t": "\t", "\\": "\\"}
_ACTIONS = frozenset({"-print", "-print0", "-printf", "-delete", "-quit"})


@dataclass(frozen=True, slots=True)
class Found:
    """A file's path from the starting point, and its depth."""

    shown: str
    path: str
    depth: int
    entry: Entry


@dataclass(slots=True)
class Wanted:
    """The parsed arguments."""

    folders: list[str] = field(default_factory=list)
    depths: dict[str, int] = field(default_factory=dict)
    stays: bool = False
    """Whether other file systems are skipped (-xdev)."""
    tests: list[Callable[[Found], bool]] = field(default_factory=list)
    actions: list[tuple[str, str]] = field(default_factory=list)


async def find(process: Process) -> int:
    """find FOLDER... [-xdev] [-mindepth N] [-maxdepth N] [[!] TEST]... [ACTION]...

    Tests: -name GLOB, -path GLOB, -type f|d|l, -newerct @SECONDS, -empty. Actions: -print, -print0, -printf FORMAT,
    -delete, -quit.
    """
    wanted, complaints = _read(process.argv[1:], process.machine.files), list[str]()
    for folder in wanted.folders or ["."]:
        inside = _below(process, wanted, folder, complaints)
        for found in reversed(list(inside)) if ("-delete", "") in wanted.actions else inside:
            if all(test(found) for test in wanted.tests) and not _act(process, wanted, found):
                return int(bool(complaints))
    return int(bool(complaints))


def _act(process: Process, wanted: Wanted, found: Found) -> bool:
    """Run the actions for a file. Return False to end the search."""
    files = process.machine.files
    for action, text in wanted.actions or [("-print", "")]:
        if action == "-quit":
            return False
        if action == "-delete":
            (files.remove_folder if found.entry.is_folder else files.remove)(found.path, process.user)
        elif action == "-printf":
            process.out += _formatted(text, found).encode()
        else:
            process.out += os.fsencode(found.shown) + (b"\0" if action == "-print0" else b"\n")
    return True


def _read(words: list[str], files: FileSystem) -> Wanted:
    """Parse the arguments. Raises UsageError for any that are not emulated."""
    wanted, left, is_not = Wanted(), list(words), False
    while left and left[0] != "!" and not left[0].startswith("-"):
        wanted.folders.append(left.pop(0))
    while left:
        word = left.pop(0)
        if word == "!":
            is_not = not is_not
        elif word == "-xdev":
            wanted.stays = True
        elif word in _ACTIONS:
            wanted.actions.append((word, _value(word, left) if word == "-printf" else ""))
        elif word in ("-mindepth", "-maxdepth"):
            wanted.depths[word] = int(_value(word, left))
        elif wanted.actions:
            raise UsageError("tests after an action are not known here")
        else:
            test = partial(_is_empty, files) if word == "-empty" else _test(word, _value(word, left))
            wanted.tests.append(_opposite(test) if is_not else test)
            is_not = False
    return wanted


def _value(word: str, left: list[str]) -> str:
    if not left:
        raise UsageError(f"missing argument to `{word}'")
    return left.pop(0)


def _test(word: str, value: str) -> Callable[[Found], bool]:
    if word == "-name":
        return lambda found: fnmatchcase(posixpath.basename(found.shown), value)
    if word == "-path":
        return lambda found: fnmatchcase(found.shown, value)
    if word == "-type" and value in ("f", "d", "l"):
        return lambda found: _kind(found.entry) == value
    if word == "-newerct" and re.fullmatch(r"@\d+(\.\d+)?", value):
        return lambda found: found.entry.changed > float(value[1:])
    raise UsageError(f"unknown predicate `{word} {value}'")


def _is_empty(files: FileSystem, found: Found) -> bool:
    if found.entry.is_folder:
        return not files.names(found.path)
    return found.entry.content is not None and found.entry.content.size_bytes == 0


def _opposite(test: Callable[[Found], bool]) -> Callable[[Found], bool]:
    return lambda found: not test(found)


def _below(process: Process, wanted: Wanted, shown: str, complaints: list[str], depth: int = 0) -> Iterator[Found]:
    """Walk a file or directory tree. Unreadable entries are reported and skipped."""
    files, path = process.machine.files, process.path(shown)
    try:
        has_slash = shown.endswith("/")
        found = Found(shown, path, depth, files.entry(path, process.user, follow=has_slash))
        if has_slash and not found.entry.is_folder:
            raise OSError(errno.ENOTDIR, "Not a directory")
        if wanted.depths.get("-mindepth", 0) <= depth:
            yield found
        is_last = depth == wanted.depths.get("-maxdepth", -1)
        if is_last or not found.entry.is_folder or (wanted.stays and depth and files.mount_at(path)):
            return
        names = files.names(path, process.user)
    except OSError as failed:
        complaints.append(f"find: '{shown}': {failed.strerror}")
        process.print_error(complaints[-1])
        return
    for name in names:
        yield from _below(process, wanted, posixpath.join(shown, name), complaints, depth + 1)


def _kind(entry: Entry) -> str:
    return "l" if entry.target else "d" if entry.is_folder else "f"


def _formatted(template: str, found: Found) -> str:
    """A text of -printf with %p, %f, %y, %l, %s, %C@ and %T@, and backslash escapes."""
    entry = found.entry
    values = {
        "%p": found.shown,
        "%f": posixpath.basename(found.shown),
        "%y": _kind(entry),
        "%l": entry.target or "",
        "%s": str(entry.content.size_bytes if entry.content else 4096),
        "%C@": f"{entry.changed:.10f}",
        "%T@": f"{entry.modified:.10f}",
        "%%": "%",
    }

    def value(part: re.Match[str]) -> str:
        if part[0][0] == "\\":
            return _ESCAPES.get(part[0][1], part[0])
        if part[0] not in values:
            raise UsageError(f"the lab does not know {part[0]}")
        return values[part[0]]

    return re.sub(r"\\.|%[A-Z]@|%.", value, template)
