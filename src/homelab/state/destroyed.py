"""The marker file that `destroy` leaves in a state directory, so that later runs do not create the VMs again."""

import os
from pathlib import Path

from homelab.state.directory import CLUSTER_FILE, replace_file, state_dir_error

MARKER_FILE = "destroyed"
KEPT_FILES = frozenset({MARKER_FILE, CLUSTER_FILE})
"""The files that `destroy` leaves in the directory: the marker, and the identity of the Proxmox cluster."""


def write_marker(state_dir: Path) -> None:
    """Write the marker file. Raises HomelabError."""
    replace_file(
        state_dir / MARKER_FILE, "While this file exists, homelab does not create anything on this Proxmox cluster."
    )


def has_marker(state_dir: Path) -> bool:
    return os.path.lexists(state_dir / MARKER_FILE)


def remove_marker(state_dir: Path) -> None:
    """Remove the marker file, so that runs may create VMs again. Raises HomelabError."""
    try:
        (state_dir / MARKER_FILE).unlink(missing_ok=True)
    except OSError as error:
        raise state_dir_error(state_dir, error) from error


def is_complete(state_dir: Path) -> bool:
    """Return True if `destroy` has finished, so that nothing but its marker is left."""
    return has_marker(state_dir) and {entry.name for entry in state_dir.iterdir()} <= KEPT_FILES
