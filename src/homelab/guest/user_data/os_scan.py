"""Runs the scan of an OS disk in a VM, and reads and describes its result. The scan itself is files/scan_os_disk.py."""

import json
import posixpath
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress
from typing import Any

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import Failed, Misunderstood, Refused, run_hint
from homelab.guest.files import read_file
from homelab.guest.files.scan_os_disk import EXCUSED_FILE, condense
from homelab.guest.files.select_home_files import MAX_ENTRY_MIB, MAX_TOTAL_MIB, to_lines
from homelab.model import MIB, KnownImage
from homelab.model.os_changes import OsChange, OsChangeKind, OsScan
from homelab.model.sizes import format_bytes
from homelab.runtime import safe_json
from homelab.runtime.durations import format_duration

TIMEOUT_S = 300
"""Enough for several million files."""
HOME_LIMITS = (
    f"{format_bytes(MAX_ENTRY_MIB * MIB)} for each entry of a home directory "
    f"and {format_bytes(MAX_TOTAL_MIB * MIB)} in total"
)
MAX_LISTED_PATHS = 20
"""Above this number, a message names parent directories instead."""


def write_marker(shell: Shell) -> None:
    """Record what the provisioned OS contains, unless that is done. Later changes are the user's.

    Raises Failed.
    """
    _run_program(shell, "scan_os_disk.py", "mark")


def excuse_key_edit(shell: Shell, path: str, removed: Collection[str] = ()) -> None:
    """Record that homelab, and not the user, is about to edit an authorized_keys file. `removed` is base64 data."""
    with suppress(Failed):  # granting or revoking a key matters more than a needless line in the scan
        checked.query(SudoRunner(shell), ["mkdir", "-p", posixpath.dirname(EXCUSED_FILE)])
        _run_program(shell, "scan_os_disk.py", "excuse", json.dumps({"path": path, "keys": sorted(removed)}))


def scan_running_os(shell: Shell, image: KnownImage | None, preserved: Collection[str] = ()) -> OsScan:
    """Scan the disk without writing to the VM. Raises Failed if the scan does not finish.

    `image` is the one that the OS was made from. `preserved` are directories that will move to the data disk.
    """
    output = _run_program(shell, "scan_os_disk.py", "print", _options("", image, preserved))
    scan = parse(output)
    if scan is None:
        raise Misunderstood("cannot scan the OS disk", f"unexpected output {output[:80]!r}", "Run again.")
    too_large = [path for path in find_too_large_in_home(shell) if path not in preserved]
    return scan._replace(too_large=tuple(too_large))


def scan_mounted_os(shell: Shell, root: str, image: KnownImage | None, preserved: Collection[str], now: float) -> None:
    """Scan an old OS that is mounted at `root`, and save the result on the data disk. Raises Failed."""
    _run_program(shell, "scan_os_disk.py", "save", _options(root, image, preserved, now))


def compare_setup_files(shell: Shell) -> dict[str, bool]:
    """Return the files from the previous OS's setup that differ here, and whether each is archived. Raises Failed."""
    output = _run_program(shell, "scan_os_disk.py", "compare")
    try:
        return dict(safe_json.read(output))
    except (ValueError, TypeError) as error:
        raise Misunderstood("cannot scan the OS disk", f"unexpected output {output[:80]!r}", "Run again.") from error


def find_too_large_in_home(shell: Shell, root: str = "/") -> list[str]:
    """Return the parts of /home that its copy would leave out. Raises Failed."""
    output = _run_program(shell, "select_home_files.py", "print", root)
    try:
        return [str(path) for path in safe_json.read(output)]
    except (ValueError, TypeError) as error:
        raise Misunderstood(
            "cannot measure the size of /home", f"unexpected output {output[:80]!r}", "Run again."
        ) from error


def _options(root: str, image: KnownImage | None, preserved: Collection[str], now: float | None = None) -> str:
    image_time = image.published_at if image else None
    return json.dumps({"root": root, "image_time": image_time, "preserved": sorted(preserved), "time": now})


def _run_program(shell: Shell, name: str, *arguments: str) -> str:
    """Send a program to the VM's Python, so that it need not be installed, and return its output."""

    def error(failure: checked.Failure) -> Refused:
        code = failure.result.exit_code
        last_line = failure.result.stderr.strip().rpartition("\n")[2][-300:]
        why = last_line or f"the scan was stopped or took more than {format_duration(TIMEOUT_S)} (exit code {code})"
        cure = run_hint("Check the disk, then run again:", f"{shell.ssh_command} 'df -hT /; sudo dmesg | tail'")
        return Refused("cannot scan the OS disk", why, cure, status=code)

    command = ["timeout", str(TIMEOUT_S), "python3", "-I", "-", *arguments]
    return checked.output(SudoRunner(shell), command, error, stdin=read_file(name).encode(), timeout_s=TIMEOUT_S + 30)


# --- the stored format ------------------------------------------------------------------------------------------------


def parse(text: str) -> OsScan | None:
    """Read the output of a scan. Return None if it is incomplete or in an unknown format."""
    try:
        return from_json(safe_json.read(text))
    except ValueError:
        return None


def from_json(document: Any) -> OsScan | None:
    """Return None unless the document is a complete result."""
    try:
        return OsScan(
            scanned_at=float(document["scanned_at"]),
            changes=tuple(OsChange(OsChangeKind(row["kind"]), str(row["name"])) for row in document["changes"]),
            too_large=tuple(map(str, document.get("too_large", ()))),
            has_home_files=bool(document["has_home_files"]),
            may_have_covered_files=bool(document.get("may_have_covered_files")),
            archived_files=int(document.get("archived_files", 0)),
            version=int(document.get("version", 1)),
        )
    except (KeyError, TypeError, ValueError):
        return None


def to_json(scan: OsScan) -> Mapping[str, object]:
    return {
        "version": scan.version,
        "scanned_at": scan.scanned_at,
        "changes": [{"kind": change.kind.value, "name": change.name} for change in scan.changes],
        "too_large": list(scan.too_large),
        "has_home_files": scan.has_home_files,
        "may_have_covered_files": scan.may_have_covered_files,
        "archived_files": scan.archived_files,
    }


# --- messages ---------------------------------------------------------------------------------------------------------


def describe(scan: OsScan) -> str:
    """Return a list such as `packages htop, jq; file /etc/sysctl.conf`. Every change is named or covered by a path."""
    phrases = []
    for kind in OsChangeKind:
        names = [change.name for change in scan.changes if change.kind is kind]
        if kind is OsChangeKind.FILE:
            names = condense(names, MAX_LISTED_PATHS)
        if names:
            phrases.append(f"{kind.value}{'s' if len(names) > 1 else ''} {join_names(names)}")
    if scan.too_large:
        phrases.append(f"{join_names(scan.too_large)} (the limit is {HOME_LIMITS})")
    return "; ".join(phrases)


def join_names(names: Iterable[str]) -> str:
    """Join names with commas. Characters that a terminal would interpret are escaped."""
    return ", ".join(name if name.isprintable() else name.encode("unicode_escape").decode() for name in names)


def printable_paths(paths: Iterable[str]) -> list[str]:
    """Return a short list of paths that covers the given ones and can be pasted into a shell."""
    return condense(to_lines(paths).splitlines(), MAX_LISTED_PATHS)
