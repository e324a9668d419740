"""Reads files on other machines, and writes them atomically. Each step is one command, run as root."""

from __future__ import annotations

import hashlib
import io
import logging
import posixpath
import re
import shlex
from collections.abc import Mapping, Sequence
from glob import escape
from typing import NamedTuple, Protocol

from homelab.clients.ssh.shell import Readable, Result, Shell, undecided
from homelab.errors import HomelabError, Misunderstood, Refused, TimedOut, Undecided

logger = logging.getLogger(__name__)

SHA256 = re.compile(r"\\?([0-9a-f]{64})\s")
"""The output of sha256sum. It starts with a backslash if the file name contains one."""
PRIVATE = "0600"
"""The mode that mktemp gives."""


class Root(Protocol):
    """Runs commands as root on a machine, such as a Sudo or a proxmox.over_ssh.Ssh."""

    @property
    def where(self) -> str:
        """The machine in messages."""
        ...

    def run(
        self, command: Sequence[str], *, stdin: bytes | Readable | None = None, timeout_s: float = 30
    ) -> Result: ...


class Sudo(NamedTuple):
    """Runs commands as root through sudo, which must not need a password."""

    shell: Shell

    @property
    def where(self) -> str:
        return self.shell.where

    def run(self, command: Sequence[str], *, stdin: bytes | Readable | None = None, timeout_s: float = 30) -> Result:
        return self.shell.run(["sudo", "-n", *command], stdin=stdin, timeout_s=timeout_s)


class Login(Protocol):
    """A machine where the user may run commands by sudo, such as a Shell."""

    @property
    def where(self) -> str:
        """The machine in messages."""
        ...

    @property
    def login(self) -> str:
        """The command to log in by hand."""
        ...

    def run(self, command: Sequence[str]) -> Result: ...


class Target(NamedTuple):
    """The destination of a file, with its expected sha256 and its octal mode."""

    path: str
    sha256: str
    mode: str
    timeout_s: float


def get_text(machine: Login, path: str) -> str | None:
    """The text of a file; None if there is none. Raises Refused if it cannot be read."""
    result = machine.run(["sudo", "-n", "cat", path])
    if result.exit_code == 0:
        return result.stdout
    if "No such file" in result.stderr:
        return None
    why = result.stderr.strip()[-300:] or f"cat ended with exit code {result.exit_code}"
    cure = f"look at it: {machine.login} sudo cat {shlex.quote(path)}; then run again"
    raise Refused(f"{machine.where}: {path} cannot be read", why, cure, status=result.exit_code)


def put_private_file(root: Root, path: str, content: bytes) -> None:
    """Write a short file that only root can read. Raises as put_file does."""
    put_file(root, Target(path, hashlib.sha256(content).hexdigest(), PRIVATE, 60), content)


def put_file(root: Root, target: Target, content: bytes | Readable) -> None:
    """Write to a temporary file in the same folder, verify it, then move it to its place.

    Raises Refused if the file cannot be written or its checksum is wrong, Undecided or Misunderstood if that is
    unknown, and whatever `root.run` raises. Deletes temporary files of earlier, interrupted attempts.
    """
    what = f"{root.where}: {target.path} cannot be written"
    _output(root, mkdir(target), what)
    remove_parts(root, target.path)
    part = _new_part(root, target.path, what)
    try:
        _output(root, dd(part), what, stdin=content, timeout_s=target.timeout_s)
        arrived = sha256_of(root, part, target.timeout_s)
        if arrived != target.sha256:
            why = f"it did not arrive whole: sha256 {arrived}, wanted {target.sha256}"
            raise Refused(what, why, "run again", status=1)
        if target.mode != PRIVATE:
            _output(root, ["chmod", target.mode, part], what)
        _output(root, ["mv", "-f", part, target.path], what)
    except HomelabError:
        discard(root, part)
        raise


def put_short_files(root: Root, files: Mapping[str, str]) -> None:
    """Write texts that everybody may read, by path, all in one command; put_file runs seven for each file.

    Not for files that have to be whole after a power failure. Raises as put_file does.
    """
    import tarfile

    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as packed:
        for path, text in files.items():
            content = text.encode(errors="surrogateescape")  # it may hold file names that are not UTF-8
            file = tarfile.TarInfo(path)
            file.size = len(content)
            file.mode = 0o644
            packed.addfile(file, io.BytesIO(content))
    what = f"{root.where}: {', '.join(files)} cannot be written"
    _output(root, ["tar", "-xPf", "-"], what, stdin=archive.getvalue())


def remove_parts(root: Root, path: str) -> None:
    """Delete the temporary files that interrupted calls of put_file left. Raises as put_file does."""
    try:
        _output(root, find_and_delete_parts(path), f"{root.where}: parts of {path} cannot be removed")
    except Refused as error:
        if "No such file" not in error.why:
            raise


def sha256_of(root: Root, path: str, timeout_s: float) -> str:
    """The checksum of a file on the machine. Raises as put_file does."""
    what = f"{root.where}: {path} cannot be checked"
    printed = _output(root, ["sha256sum", path], what, timeout_s=timeout_s)
    found = SHA256.match(printed)
    if found is None:
        raise Misunderstood(what, f"sha256sum prints no hash but {printed[:80]!r}", "see what it prints there by hand")
    return found[1]


def discard(root: Root, path: str) -> None:
    """Delete a file after an error. If that fails too, only a warning is logged."""
    try:
        root.run(["rm", "-f", path])
    except HomelabError as error:
        logger.warning("%s: %s may be left: %s", root.where, path, error)


def _new_part(root: Root, path: str, what: str) -> str:
    """Create an empty temporary file in the same folder, readable only by root; returns its path."""
    command = mktemp(path)
    printed = _output(root, command, what).rstrip("\n")
    if not re.fullmatch(re.escape(command[-1]).replace("X" * 8, r"\w{8}"), printed):
        raise Misunderstood(what, f"mktemp prints no name but {printed[:80]!r}", "see what it prints there by hand")
    return printed


def _output(
    root: Root, command: Sequence[str], what: str, *, stdin: bytes | Readable | None = None, timeout_s: float = 30
) -> str:
    """Run a command and return its standard output.

    Raises Refused if it fails, Undecided if it timed out, was killed or failed without a message.
    """
    try:
        result = root.run(command, stdin=stdin, timeout_s=timeout_s)
    except TimedOut as error:
        raise Undecided(what, error.why, error.cure) from error
    if result.is_inconclusive:
        raise undecided(what, result)
    if result.exit_code:
        cure = "check that the disk is not full, and that the login may use sudo without a password; then run again"
        raise Refused(what, result.stderr.strip()[-300:], cure, status=result.exit_code)
    return result.stdout


# --- the commands -----------------------------------------------------------------------------------------------------


def mkdir(target: Target) -> list[str]:
    """Creates the folder; for a private file with mode 0700. The mode of an existing folder is not changed."""
    mode = ["-m", "0700"] if target.mode == PRIVATE else []
    return ["mkdir", "-p", *mode, posixpath.dirname(target.path)]


def mktemp(path: str) -> list[str]:
    """Creates the temporary file and prints its path."""
    folder, name = posixpath.split(path)
    return ["mktemp", posixpath.join(folder, f".{name}.{'X' * 8}.part")]


def dd(path: str) -> list[str]:
    """Writes standard input to a file. Without fsync, the file could be empty after a power failure."""
    return ["dd", f"of={path}", "bs=1M", "conv=fsync", "status=none"]


def find_and_delete_parts(path: str) -> list[str]:
    """Deletes the temporary files for `path`. Their names stay, so that those of any killed run are found."""
    folder, name = posixpath.split(path)
    return ["find", folder, "-maxdepth", "1", "-name", f".{escape(name)}.{'?' * 8}.part", "-delete"]
