"""Decides which parts of /home are too large to be copied to the data disk.

homelab installs this program in each VM, where it runs as root. It needs only the standard library of Python 3.10.

    select_home_files.py print ROOT  Print their paths as JSON, for the OS that is mounted at ROOT.
    select_home_files.py save        Write them to `left-out`, and as patterns for rsync to `excluded`.
"""

from __future__ import annotations

import json
import os
import re
import stat
import sys
from collections.abc import Iterable

MAX_ENTRY_MIB = 500
"""The limit for a file or directory in a home directory. Each is copied completely or not at all."""
MAX_TOTAL_MIB = 2048
FULL_DISK_SHARE = 0.8
"""Nothing is copied to a data disk that is fuller than this, because k3s needs the space."""


def used_bytes(top: str, device: int, limit_bytes: int) -> int:
    """Return the space that a file or directory uses on the device. Stop counting at the limit."""
    total = 0
    pending = [top]
    while pending and total < limit_bytes:
        path = pending.pop()
        try:
            status = os.lstat(path)
            if status.st_dev == device:
                total += status.st_blocks * 512
                pending += (f"{path}/{name}" for name in (os.listdir(path) if stat.S_ISDIR(status.st_mode) else ()))
        except FileNotFoundError:
            continue
    return total


def find_too_large(
    root: str, entry_bytes: int = MAX_ENTRY_MIB << 20, all_bytes: int = MAX_TOTAL_MIB << 20
) -> list[str]:
    """Return the paths to leave out: the large entries of home directories, or /home if the rest is still too large."""
    device = os.stat(f"{root}/home").st_dev
    entries = []
    for name in os.listdir(f"{root}/home"):
        status = os.lstat(f"{root}/home/{name}")
        if stat.S_ISDIR(status.st_mode) and status.st_dev == device:
            entries += [f"/home/{name}/{entry}" for entry in os.listdir(f"{root}/home/{name}")]
        else:
            entries.append(f"/home/{name}")
    sizes = {path: used_bytes(root + path, device, entry_bytes) for path in entries}
    if sum(size for size in sizes.values() if size < entry_bytes) >= all_bytes:
        return ["/home"]
    return sorted(path for path, size in sizes.items() if size >= entry_bytes)


def to_rsync_patterns(paths: Iterable[str]) -> str:
    """Return the text for `rsync --from0 --exclude-from` that matches exactly these paths.

    rsync takes a backslash for an escape character only in a pattern that has a wildcard.
    """
    patterns = (re.sub(r"([\\*?\[])", r"\\\1", path) if re.search(r"[*?\[]", path) else path for path in paths)
    return "".join(f"{pattern}\0" for pattern in patterns)


def to_lines(paths: Iterable[str]) -> str:
    """Return one line for each path. A path that cannot be printed is represented by its directory."""
    lines = []
    for path in paths:
        while not path.isprintable():
            path = os.path.dirname(path)
        lines.append(f"{path}\n")
    return "".join(lines)


def list_moved_directories() -> list[str]:
    """Return the directories in /home that are on the data disk. One that is unmounted reveals an outdated copy."""
    with open("/etc/fstab", "rb") as file:
        targets = re.findall(r"(?m)^/var/lib/homelab/data(/home/\S+) \1 ", os.fsdecode(file.read()))
    return [re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), target) for target in targets]


def main(action: str, root: str = "") -> None:
    if action == "print":
        print(json.dumps(find_too_large(root.rstrip("/"))))
        return
    disk = os.statvfs(".")
    used_blocks = disk.f_blocks - disk.f_bfree
    is_full = used_blocks >= FULL_DISK_SHARE * (used_blocks + disk.f_bavail)
    paths = ["/home"] if is_full else find_too_large("")
    excluded = to_rsync_patterns([*paths, *list_moved_directories()])
    for name, text in (("left-out", to_lines(paths)), ("excluded", excluded)):
        with open(name, "wb") as file:
            file.write(os.fsencode(text))


if __name__ == "__main__":
    main(*sys.argv[1:])
