"""Changes an existing `.env`: one key, lines at its end, or all of it. A backup is kept."""

from __future__ import annotations

import codecs
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.config import env_file, files

# --- what is there ----------------------------------------------------------------------------------------------------


_COMMENTED_OUT = re.compile(r"\s*#[#\s]*(?:export\s+)?(?P<key>[A-Z][A-Z0-9_]*)\s*=\s*[\"']?(?P<value>[^\"'#\n]*)")


class Written(NamedTuple):
    """The known keys that have a value, in `.env` or in the environment, and those of lines that are commented out."""

    values: Mapping[str, str]
    commented_out: Mapping[str, str]


def existing_file(named: Path | None) -> Path | None:
    """The `.env` that a run reads; None if there is none."""
    path = env_file.file_to_read(named, os.environ)
    return path.absolute() if path and files.is_file(path) else None


def written(path: Path | None) -> Written:
    """What is in the file, if there is one, and in the environment. Raises ConfigError if it cannot be read."""
    lines = env_file.read(path).lines if path else ()
    found = {**{line.key: line.value for line in lines}, **os.environ}
    comments = filter(None, map(_COMMENTED_OUT.match, files.decoded(path.read_bytes()).splitlines() if path else ()))
    return Written(
        {key: value for key, value in found.items() if env_file.is_known(key) and value.strip()},
        {one["key"]: one["value"].strip() for one in comments if env_file.is_known(one["key"])},
    )


def is_in_environment(key: str) -> bool:
    """Is the key set in the environment, and so overrides `.env`, even if it is empty?"""
    return key in os.environ


# --- changing it ------------------------------------------------------------------------------------------------------


def set_key(path: Path, key: str, value: str, backup_suffix: str) -> Path:
    """Write `key=value` into the file; returns the path of the backup, FILE.SUFFIX.

    Raises OSError or UnicodeDecodeError; then the file is as it was.
    """
    old = path.read_bytes()
    return _write(path, old, with_key(_text(old), key, value).encode("utf-8", "surrogateescape"), backup_suffix)


def append(path: Path, lines: Sequence[str], backup_suffix: str) -> Path:
    """Add the lines at the end of the file; returns the path of the backup. Raises OSError as set_key does."""
    old = path.read_bytes()
    return _write(path, old, with_lines(old, lines), backup_suffix)


def rewrite(path: Path, text: str, backup_suffix: str) -> Path:
    """Give the file another text; returns the path of the backup. Raises OSError as set_key does."""
    return _write(path, path.read_bytes(), text.encode("utf-8", "surrogateescape"), backup_suffix)


def _write(path: Path, old: bytes, new: bytes, backup_suffix: str) -> Path:
    """Write the file in place instead of replacing it, and `old` beside it.

    It may be a symbolic link, belong to a group, or be mounted into a container by itself.
    """
    names = (f"{path.name}.{backup_suffix}{(number and f'-{number}') or ''}" for number in range(100))
    backup = next(one for name in names if not os.path.lexists(one := path.with_name(name)))  # made in one second
    with path.open("r+b"):  # else there is no need for a backup
        os.close(os.open(backup, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))
    try:
        _overwrite(backup, old)
        _overwrite(path, new)
    except OSError:  # the disk is full, perhaps
        if path.read_bytes() != old:
            _overwrite(path, old)
        backup.unlink()
        raise
    return backup


def _overwrite(path: Path, content: bytes) -> None:
    with path.open("r+b") as file:
        file.write(content)
        file.truncate()
        file.flush()
        os.fsync(file.fileno())


def with_lines(old: bytes, lines: Sequence[str]) -> bytes:
    """The content of a file with these lines, in ASCII, after a blank one at its end: in its encoding and line ends."""
    encoding = _encoding_at_end(old)
    end = next((one for one in ("\r\n", "\n", "\r") if one.encode(encoding) in old), "\n")
    is_line_open = not files.decoded(old).endswith("\n") and bool(old)
    added = "".join(f"{line}{end}" for line in ([""] if old else []) + [*lines])
    return old + (f"{end if is_line_open else ''}{added}").encode(encoding)


def _encoding_at_end(data: bytes) -> str:
    """UTF-16 for a file that begins and ends so: a shell may have added lines in UTF-8, which have no zero bytes."""
    for mark, encoding in ((codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be")):
        if data.startswith(mark):
            _, _, last_line = data.rpartition("\n".encode(encoding))
            return encoding if not last_line or b"\0" in last_line else "utf-8"
    return "utf-8"


def with_key(text: str, key: str, value: str) -> str:
    """Replace the last assignment of the key, else add one below its commented-out line, else at the end."""
    end = "\r\n" if "\r\n" in text else "\n"
    lines = text.splitlines(keepends=True)
    assigned = re.compile(rf"(?P<before>\s*(?:export\s+)?{key}\s*=)[^#\r\n]*?(?P<after>(?:\s+#.*)?\s*)")
    commented = re.compile(rf"\s*#\s*{key}\s*=.*\s*")
    for at in reversed(range(len(lines))):
        if found := assigned.fullmatch(lines[at]):
            lines[at] = f"{found['before']}{value}{found['after']}"
            return "".join(lines)
    below = next((at + 1 for at in reversed(range(len(lines))) if commented.fullmatch(lines[at])), len(lines))
    if below and not lines[below - 1].endswith(("\n", "\r")):
        lines[below - 1] += end
    lines.insert(below, f"{key}={value}{end}")
    return "".join(lines)


def _text(data: bytes) -> str:
    """Decode without changing line ends or bytes that are not UTF-8. UTF-16 files are converted to UTF-8."""
    return files.decoded(data) if files.is_utf_16(data) else data.decode("utf-8", "surrogateescape")
