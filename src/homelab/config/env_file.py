"""Finds and parses `.env`, and reports misspelled keys and other mistakes in it."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable, Mapping, Sequence
from io import StringIO
from itertools import count
from pathlib import Path
from typing import NamedTuple

from homelab.config import files
from homelab.config.keys import NAMES
from homelab.errors import ConfigError, Problem
from homelab.runtime import invocation

# --- misspelled keys --------------------------------------------------------------------------------------------------


SIMILARITY = 0.87
"""Least difflib ratio of a misspelled key: a missing letter or `_` scores higher, API_TOKEN_ID for API_TOKEN lower."""

_NODE_SUFFIX = re.compile(r"_\d+$")
_NODE_SLIP = re.compile(r"NODE(\d*)")
"""NODE_n without its number, or without the `_`."""
_PLACEHOLDER = re.compile(r"(?P<name>\w+)_[Nn]")
"""A node's key as the manual writes it, with a letter in place of the number."""
_ASSIGNMENT = re.compile(
    r"""\s*(?:-\s+)?(?:(?:export|set|setx|env)\s+|\$env:)?["']?(?P<key>[a-z][\w-]*)["']?\s*(?::?=|:)(?P<value>.*)""",
    re.IGNORECASE,
)
"""An assignment in any notation that people try, such as `set node-1: pve`."""
_VALID_KEY = re.compile(r"\s*(?:export\s+)?'?(?P<key>[A-Z]\w*)'?\s*(?P<sign>=?)")
"""A key at the start of a line as python-dotenv reads it."""


def number_of(key: str) -> str:
    """The digits at the end of STORAGE_1; empty for a key without a number."""
    found = _NODE_SUFFIX.search(key)
    return found[0][1:] if found else ""


def is_known(key: str) -> bool:
    """Is it in the table of keys.py, where STORAGE_1 is listed as STORAGE_n?"""
    return not _is_placeholder(key) and _NODE_SUFFIX.sub("_n", key) in NAMES


def _is_placeholder(key: str) -> bool:
    found = _PLACEHOLDER.fullmatch(key)
    return found is not None and f"{found['name']}_n" in NAMES


def corrected_key(key: str) -> str | None:
    """NODE_1 for node_1, NODE-1 and NODE_01; None if that gives no known key."""
    name = re.sub(r"_0+(?=[1-9]\d*$)", "_", key.upper().replace("-", "_"))
    return name if is_known(name) else None


def with_corrected_keys(text: str) -> tuple[str, dict[int, str]]:
    """Correct lines such as `node_1=`, `NODE_01=`, `NODE-1=`, `NODE_1:` and `set NODE_1=`.

    Returns the new text, and the corrected keys by line number. A key without a number is left alone if the file also
    has the correct spelling, since the other one may belong to another program.
    """
    lines = text.split("\n")
    valid = [found["key"] if (found := _VALID_KEY.match(line)) and found["sign"] else None for line in lines]
    changed = {}
    for at, line in enumerate(lines):
        found = _ASSIGNMENT.fullmatch(line)
        key = corrected_key(found["key"]) if found else None
        if found and key and key != valid[at] and (number_of(key) or key not in valid):
            lines[at] = f"{key}={found['value'].strip()}"
            changed[at + 1] = key
    return "\n".join(lines), changed


def known_keys_in(text: str) -> list[str]:
    """The known keys at the start of lines.

    A key without a number counts only before `=` or a single value, as in `STOPPED_VM keep`: else it may be a word.
    """
    matches = [match for line in text.split("\n") if (match := _VALID_KEY.match(line))]
    return [match["key"] for match in matches if is_known(match["key"]) and (match["sign"] or _is_setting(match))]


def _is_setting(match: re.Match[str]) -> bool:
    value = match.string[match.end() :].partition("#")[0]
    return bool(number_of(match["key"])) or len(value.split()) == 1


def similar(keys: Iterable[str]) -> dict[str, str]:
    """Unknown keys that resemble a known one, with that one; without those that have problems of their own."""
    unknown = [key for key in keys if not (is_known(key) or _NODE_SLIP.fullmatch(key) or _is_placeholder(key))]
    if not unknown:
        return {}
    from difflib import get_close_matches

    found = {}
    for key in unknown:
        number = re.search(r"\d+$", key)
        names = {re.sub("_n$", f"_{number[0]}", name) for name in NAMES} if number else NAMES
        if close := get_close_matches(key.upper(), sorted(names), 1, SIMILARITY):
            found[key] = close[0]
    return found


# --- the file ---------------------------------------------------------------------------------------------------------


MAX_FILE_BYTES = 256 * 1024
SECRET_KEYS = ("API_TOKEN", "CLOUD_PASSWORD", "PING_URL", "NOTIFY_URL")


class Line(NamedTuple):
    """One assignment of the file."""

    number: int
    key: str
    value: str


class EnvFile(NamedTuple):
    """A parsed `.env` file. `problems` concern known keys; `unreadable` are syntax errors in other lines."""

    lines: tuple[Line, ...] = ()
    problems: tuple[Problem, ...] = ()
    unreadable: tuple[Problem, ...] = ()
    warnings: tuple[str, ...] = ()


def search_path() -> list[Path]:
    """Where to look for `.env`: in a clone of the project, the current directory, and the user's configuration."""
    in_project = (invocation.PACKAGE, invocation.PROJECT) if invocation.IS_CHECKOUT else ()
    folders = (*in_project, *_current_folder(), config_home() / "homelab")
    return list(dict.fromkeys(folder / ".env" for folder in folders))


def named_file(named: Path | None, environment: Mapping[str, str]) -> Path | None:
    """The file of --env (`named`), else that of HOMELAB_ENV."""
    return named or (Path(environment["HOMELAB_ENV"]) if environment.get("HOMELAB_ENV") else None)


def file_to_read(named: Path | None, environment: Mapping[str, str]) -> Path | None:
    """The named file, which may be missing, else the first of search_path() that exists."""
    return named_file(named, environment) or next(filter(files.is_file, search_path()), None)


def config_home() -> Path:
    """$XDG_CONFIG_HOME, or ~/.config. A relative path is ignored."""
    given = Path(os.environ.get("XDG_CONFIG_HOME", ""))
    return given if given.is_absolute() else files.home() / ".config"


def default_path() -> Path:
    """Where `init` writes a new `.env`: into the clone of the project, else into the user's configuration."""
    return invocation.PROJECT / ".env" if invocation.IS_CHECKOUT else search_path()[-1]


def example() -> str:
    """`.env.example`, which explains every key. It is installed with the package."""
    folder = invocation.PROJECT if invocation.IS_CHECKOUT else invocation.PACKAGE
    return (folder / ".env.example").read_text(encoding="utf-8")


def _current_folder() -> tuple[Path, ...]:
    """Empty if the current directory was deleted."""
    try:
        return (Path.cwd(),)
    except OSError:
        return ()


def read(path: Path) -> EnvFile:
    """Parse the file with python-dotenv. Raises ConfigError if the file cannot be read.

    A misspelled key is a problem, but is read under its correct name, so that its value is checked too.
    """
    from dotenv.parser import parse_stream

    text, corrected = with_corrected_keys(_read_text(path))
    problems = [misspelled(f"{path}, line {number}", key) for number, key in corrected.items()]
    lines: list[Line] = []
    unreadable: list[Problem] = []
    for binding in parse_stream(StringIO(text)):
        original = binding.original.string
        number = binding.original.line + original[: len(original) - len(original.lstrip())].count("\n")
        known = known_keys_in(original.strip())
        if binding.error:
            problem = _unreadable(path, number, "it is not KEY=value, or a quote is not closed")
            (problems if known else unreadable).append(problem)
        elif binding.key is not None:
            value = binding.value or ""
            if swallowed := [key for key in known if key != binding.key]:
                problems.append(_unreadable(path, number, f"its quote is closed only after {', '.join(swallowed)}"))
            if binding.key in known and not files.is_utf_8(value):
                why = f"{binding.key} has letters in another encoding, such as Windows-1252 (ANSI)"
                cure = "save the file as UTF-8, or type the value anew"
                problems.append(Problem(f"{path}, line {number} is not UTF-8", why, cure))
                value = files.as_windows_1252(value)
            lines.append(Line(number, binding.key, value))
    duplicates, warnings = _duplicate_keys(path, lines)
    if any(line.key in SECRET_KEYS and line.value.strip() for line in lines):
        warnings += files.warning_if_shared(str(path), path)
    problems += [*lost_nodes(path, lines), *unnumbered_keys(path, lines), *duplicates]
    return EnvFile(tuple(lines), tuple(problems), tuple(unreadable), tuple(warnings))


def _read_text(path: Path) -> str:
    cure = "name the right file with --env"
    try:
        with path.open("rb") as stream:
            data = stream.read(MAX_FILE_BYTES + 1)
        if len(data) <= MAX_FILE_BYTES:
            return files.decoded(data)
        why = f"it is larger than {MAX_FILE_BYTES} bytes"
    except FileNotFoundError as error:
        why = str(error.strerror)
        cure = f"correct its name, or have it written: {invocation.command('--env', shlex.quote(str(path)), 'init')}"
    except PermissionError as error:
        why = str(error.strerror)
        cure = f'if it is yours: sudo chown "$USER" {shlex.quote(str(path))}; else {cure}'
    except OSError as error:
        why = str(error.strerror)
    except UnicodeDecodeError:
        why = "it is not text"
    raise ConfigError([Problem(f"{path} cannot be read", why, cure)])


def misspelled(where: str, key: str) -> Problem:
    """The problem that `key` is misspelled; `where` is the line or variable."""
    way_out = ", or remove it" if number_of(key) else f"; if another program reads it, add the line {key}="
    return Problem(f"{where} is not read", f"the correct spelling is {key}=", f"write {key}=... there{way_out}")


def similar_key(path: Path | None, key: str, meant: str, *, is_error: bool) -> Problem:
    """The problem that an unknown key looks like a known one. It may be another program's."""
    way_out = f"; if another program reads it, add the line {meant}=" if is_error else ""
    return Problem(f"{path}: {key} is not read", f"it looks like {meant}", f"rename it if {meant} is meant{way_out}")


def lost_nodes(path: Path, lines: Sequence[Line]) -> list[Problem]:
    """A problem for each NODE= and NODE1=, whose node would be left out of the run.

    Another program may read such a key too: none if a NODE_n has the same value, or is there without one.
    """
    nodes = _nodes(lines)
    free = _free_number(nodes)
    problems = []
    for line in lines:
        found = _NODE_SLIP.fullmatch(line.key)
        value = line.value.strip()
        meant = f"NODE_{found[1] or free}" if found else ""
        if found and value and value not in nodes.values() and meant not in nodes:
            problems.append(similar_key(path, line.key, meant, is_error=True))
    return problems


def unnumbered_keys(path: Path, lines: Sequence[Line]) -> list[Problem]:
    """One problem for all keys such as NODE_N, pasted from the manual; none if that node has a number as well."""
    nodes = _nodes(lines)
    pasted = {line.key: line.value.strip() for line in lines if _is_placeholder(line.key) and line.value.strip()}
    node = pasted.get("NODE_N") or pasted.get("NODE_n")
    if not pasted or node in nodes.values():
        return []
    number, whose = (_free_number(nodes), "the next free number") if node else (1, "the number of its node, as in")
    meant = ", ".join(f"{key[:-1]}{number}" for key in pasted)
    what = f"{path}: {', '.join(pasted)} {'is' if len(pasted) == 1 else 'are'} not read"
    return [Problem(what, "the last letter stands for a node's number", f"write {whose}: {meant}")]


def _nodes(lines: Iterable[Line]) -> dict[str, str]:
    return {line.key: line.value.strip() for line in lines if re.fullmatch(r"NODE_\d+", line.key)}


def _free_number(nodes: Mapping[str, str]) -> int:
    return next(number for number in count(1) if not nodes.get(f"NODE_{number}"))


def _unreadable(path: Path, number: int, why: str) -> Problem:
    return Problem(f"{path}, line {number} cannot be read", why, "correct the line, or begin it with # to skip it")


def _duplicate_keys(path: Path, lines: Iterable[Line]) -> tuple[list[Problem], list[str]]:
    """Problems and warnings about known keys that are set more than once.

    Different values for a node's key are a problem: probably its block was copied and the number not changed.
    """
    by_key: dict[str, list[Line]] = {}
    for line in lines:
        if is_known(line.key):
            by_key.setdefault(line.key, []).append(line)
    problems = []
    warnings = []
    for key, found in by_key.items():
        non_empty = [line for line in found if line.value.strip()]
        if number_of(key) and len({line.value for line in non_empty}) > 1:
            cure = "give each node a number of its own, or remove all but one of these lines"
            why = f"it is set in lines {_numbers(non_empty)}"
            problems.append(Problem(f"{path}: {key} has several values", why, cure))
        elif len(found) > 1:
            warnings.append(f"{path}: {key} is set in lines {_numbers(found)}; the last one counts")
    return problems, warnings


def _numbers(lines: Iterable[Line]) -> str:
    return ", ".join(str(line.number) for line in lines)
