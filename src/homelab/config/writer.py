"""Edits an existing `.env` by setting a key, appending lines or replacing its text. A backup is kept."""

import codecs
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.config import env_copies, env_file, files
from homelab.runtime import activity, private_files

# --- reading ----------------------------------------------------------------------------------------------------------


_COMMENTED_OUT = re.compile(r"\s*#[#\s]*(?:export\s+)?(?P<key>[A-Z][A-Z0-9_]*)\s*=\s*[\"']?(?P<value>[^\"'#\n]*)")


class ExistingSettings(NamedTuple):
    """The known keys that already have a value in `.env` or the environment, and those in commented-out lines."""

    values: Mapping[str, str]
    commented_out: Mapping[str, str]


def find_existing_file(named: Path | None) -> Path | None:
    """Return the `.env` that a run reads, or None if there is none."""
    path = env_file.file_to_read(named, os.environ)
    return path.absolute() if path and files.is_file(path) else None


def read_existing_settings(path: Path | None) -> ExistingSettings:
    """Return the settings in the file, if there is one, and in the environment. Raises ConfigError if unreadable."""
    lines = env_file.read(path).lines if path else ()
    values = {**{line.key: line.value for line in lines}, **os.environ}
    text = files.decode_text(path.read_bytes()) if path else ""
    comments = filter(None, map(_COMMENTED_OUT.match, text.splitlines()))
    return ExistingSettings(
        {key: value for key, value in values.items() if env_file.is_known(key) and value.strip()},
        {comment["key"]: comment["value"].strip() for comment in comments if env_file.is_known(comment["key"])},
    )


def is_in_environment(key: str) -> bool:
    """Return whether the key is set in the environment, where it overrides `.env` even if it is empty."""
    return key in os.environ


# --- writing ----------------------------------------------------------------------------------------------------------


def set_key(path: Path, key: str, value: str, backup_suffix: str) -> Path:
    """Write `key=value` into the file, and return the path of the backup, which is named FILE.SUFFIX.

    Raises OSError or UnicodeDecodeError, in which case the file is unchanged.
    """
    return set_keys(path, {key: value}, backup_suffix)


def set_keys(path: Path, values: Mapping[str, str], backup_suffix: str) -> Path:
    """Set several keys as set_key does, with one write and one backup."""
    old = path.read_bytes()
    text = _decode_losslessly(old)
    for key, value in values.items():
        text = with_key(text, key, value)
    return _write(path, old, text.encode("utf-8", "surrogateescape"), backup_suffix)


def append(path: Path, lines: Sequence[str], backup_suffix: str) -> Path:
    """Add the lines at the end of the file; returns the path of the backup. Raises OSError as set_key does."""
    old = path.read_bytes()
    return _write(path, old, with_lines(old, lines), backup_suffix)


def rewrite(path: Path, text: str, backup_suffix: str) -> Path:
    """Replace the file's text, and return the path of the backup. Raises OSError as set_key does."""
    return _write(path, path.read_bytes(), text.encode("utf-8", "surrogateescape"), backup_suffix)


def _write(path: Path, old: bytes, new: bytes, backup_suffix: str) -> Path:
    """Save `old` as a backup in the state directory, overwrite the file with `new`, and return the backup's path.

    The file is written in place rather than replaced, because it may be a symbolic link, belong to a group, or be
    bind-mounted into a container.
    """
    activity.mark_change()

    # Backups that are made within the same second have the same suffix, so the later ones are numbered.
    name = f"{path.name}.{backup_suffix}"
    names = [name, *(f"{name}-{number}" for number in range(1, 100))]
    directory = env_copies.locate_directory(path)
    backup = next(candidate for candidate in map(directory.joinpath, names) if not os.path.lexists(candidate))
    with path.open("r+b"):  # Fail before creating a backup if the file is not writable.
        private_files.create_directory(directory)
        os.close(os.open(backup, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600))

    try:
        _overwrite(backup, old)
        _overwrite(path, new)
    except OSError:  # The disk may be full.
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
    """Return the file's content with a blank line and these ASCII lines appended, in its encoding and line endings."""
    encoding = _encoding_at_end(old)
    newline = next((ending for ending in ("\r\n", "\n", "\r") if ending.encode(encoding) in old), "\n")
    if not old:
        separator = ""
    elif files.decode_text(old).endswith("\n"):
        separator = newline
    else:
        separator = newline * 2  # The first one completes the last line.
    added = "".join(f"{line}{newline}" for line in lines)
    return old + (separator + added).encode(encoding)


def _encoding_at_end(data: bytes) -> str:
    """Return the encoding of the file's end. A shell may have appended UTF-8, which has no zero bytes, to UTF-16."""
    for mark, encoding in ((codecs.BOM_UTF16_LE, "utf-16-le"), (codecs.BOM_UTF16_BE, "utf-16-be")):
        if data.startswith(mark):
            _, _, last_line = data.rpartition("\n".encode(encoding))
            return encoding if not last_line or b"\0" in last_line else "utf-8"
    return "utf-8"


def with_key(text: str, key: str, value: str) -> str:
    """Replace the key's last assignment. If it has none, add one below its commented-out line, or else at the end."""
    newline = "\r\n" if "\r\n" in text else "\n"
    lines = text.splitlines(keepends=True)
    assigned = re.compile(rf"(?P<before>\s*(?:export\s+)?{key}\s*=)[^#\r\n]*?(?P<after>(?:\s+#.*)?\s*)")
    commented = re.compile(rf"\s*#\s*{key}\s*=.*\s*")

    for index in reversed(range(len(lines))):
        if match := assigned.fullmatch(lines[index]):
            lines[index] = f"{match['before']}{value}{match['after']}"
            return "".join(lines)

    insert_at = next(
        (index + 1 for index in reversed(range(len(lines))) if commented.fullmatch(lines[index])), len(lines)
    )
    if insert_at and not lines[insert_at - 1].endswith(("\n", "\r")):
        lines[insert_at - 1] += newline
    lines.insert(insert_at, f"{key}={value}{newline}")
    return "".join(lines)


def _decode_losslessly(data: bytes) -> str:
    """Decode without changing line ends or bytes that are not UTF-8. UTF-16 files are converted to UTF-8."""
    return files.decode_text(data) if files.is_utf_16(data) else data.decode("utf-8", "surrogateescape")
