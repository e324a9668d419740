"""The marker file that `destroy` leaves in a state directory, so that later runs do not create the VMs again."""

import os
from collections.abc import Collection
from pathlib import Path

from homelab.state.directory import CLUSTER_FILE
from homelab.state.files import read_text_or_empty, remove_file, replace_file

MARKER_FILE = "destroyed"
KEPT_FILES = frozenset({MARKER_FILE, CLUSTER_FILE})
"""The files that `destroy` leaves in the directory: the marker, and the identity of the Proxmox cluster."""
NOTICE = "While this file exists, homelab does not create anything on this Proxmox cluster."
LIMITED_NOTICE = "While this file exists, homelab does not create anything for a .env that has only these VMs:"


def write_marker(state_dir: Path, only_names: Collection[str] = ()) -> None:
    """Write the marker file. With `only_names`, it does not block a `.env` that has other VMs. Raises Failed."""
    lines = [LIMITED_NOTICE, *sorted({*_read_names(state_dir), *only_names})] if only_names else [NOTICE]
    replace_file(state_dir / MARKER_FILE, "\n".join(lines))


def is_blocked(state_dir: Path, vm_names: Collection[str]) -> bool:
    """Return whether the marker blocks the runs of a `.env` with these VMs."""
    if not has_marker(state_dir):
        return False
    only_names = _read_names(state_dir)
    return not only_names or only_names.issuperset(vm_names)


def _read_names(state_dir: Path) -> set[str]:
    """Return the names that the marker is limited to. A marker that cannot be read has no limit."""
    return set(read_text_or_empty(state_dir / MARKER_FILE).splitlines()[1:])


def has_marker(state_dir: Path) -> bool:
    return os.path.lexists(state_dir / MARKER_FILE)


def remove_marker(state_dir: Path) -> None:
    """Remove the marker file, so that runs may create VMs again. Raises Failed."""
    remove_file(state_dir / MARKER_FILE)


def is_complete(state_dir: Path) -> bool:
    """Return True if `destroy` has finished, so that nothing but its marker is left."""
    return has_marker(state_dir) and {entry.name for entry in state_dir.iterdir()} <= KEPT_FILES
