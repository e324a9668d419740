"""The note that `destroy` leaves in a state folder, so that no later run makes the VMs anew unasked."""

from __future__ import annotations

import os
from pathlib import Path

from homelab.state.directory import CLUSTER_FILE, replace_file, unusable

FILE = "destroyed"
KEPT = frozenset({FILE, CLUSTER_FILE})
"""All that `destroy` leaves of the folder: the note, and which Proxmox cluster it is about."""


def note(folder: Path) -> None:
    """Raises HomelabError."""
    replace_file(folder / FILE, "While this file is here, runs of homelab make nothing on this Proxmox cluster.")


def is_noted(folder: Path) -> bool:
    return os.path.lexists(folder / FILE)


def forget(folder: Path) -> None:
    """Let runs make VMs again. Raises HomelabError."""
    try:
        (folder / FILE).unlink(missing_ok=True)
    except OSError as error:
        raise unusable(folder, error) from error
