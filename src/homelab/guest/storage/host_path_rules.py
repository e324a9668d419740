"""Decides from its name alone whether a host path can move to the data disk. Pure functions.

Workload data is a directory or file that a workload or volume mounts, that no package owns, and that holds no files of
a package or of k3s. Only the VM's disk can settle that (see path_inspection.py).
"""

import posixpath
import re
from collections.abc import Iterable

from homelab.guest.files.k3s_files import is_system_path
from homelab.guest.storage.paths import is_below

MERGED_INTO_USR = ("/bin", "/sbin", "/lib", "/lib32", "/lib64", "/libx32")
LINE_BREAK_OR_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029]")


def canonicalize(path: str) -> str:
    """Return the normalized absolute path, with /lib, /bin and the like resolved to their place in /usr."""
    path = posixpath.normpath("/" + path.lstrip("/"))
    return f"/usr{path}" if is_below(path, MERGED_INTO_USR) else path


def can_move(path: str) -> bool:
    """Tell whether this canonical path can be mounted from the data disk.

    A whole home directory cannot, because it would hide the SSH keys of a new OS.
    """
    return not (is_system_path(path) or posixpath.dirname(path) == "/home" or LINE_BREAK_OR_CONTROL.search(path))


def select_outermost(paths: Iterable[str]) -> tuple[str, ...]:
    """Return the paths that are not below another one, sorted."""
    unique = set(paths)
    return tuple(sorted(path for path in unique if not is_below(path, unique - {path})))
