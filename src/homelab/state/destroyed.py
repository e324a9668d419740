"""The marker file that `destroy` leaves in a state directory, so that later runs do not create the VMs again."""

from __future__ import annotations

import os
from pathlib import Path

from homelab.state.directory import CLUSTER_FILE, replace_file, unusable

FILE = "destroyed"
KEPT = frozenset({FILE, CLUSTER_FILE})
"""The files that `destroy` leaves in the directory: the marker, and the identity of the Proxmox cluster."""


def note(state_dir: Path) -> None:
    """Write the marker file. Raises HomelabError."""
    replace_file(state_dir / FILE, "While this file is here, runs of homelab make nothing on this Proxmox cluster.")


def is_noted(state_dir: Path) -> bool:
    return os.path.lexists(state_dir / FILE)


def forget(state_dir: Path) -> None:
    """Remove the marker file, so that runs may create VMs again. Raises HomelabError."""
    try:
        (state_dir / FILE).unlink(missing_ok=True)
    except OSError as error:
        raise unusable(state_dir, error) from error
