"""Proves that the run named in a cluster lock is dead, so that its lock need not expire first.

A run holds the state directory's lock file until its process ends. Whoever holds that very file afterwards therefore
knows that the run is gone. A copy of the directory has another file, and proves nothing.
"""

import os
from collections.abc import Iterable
from pathlib import Path

from homelab.state import directory
from homelab.state.files import read_text_or_empty, replace_file, short_hash

PROOF_FILE = "lock-proof"
BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
NETWORK_INTERFACES = Path("/sys/class/net")


def record_runs(state_dir: Path, runs: Iterable[str]) -> None:
    """Record that these runs have held the directory's lock file, in place of earlier ones. Raises Failed."""
    proofs = [proof for run in runs for proof in _list_proofs(state_dir, run)]
    replace_file(state_dir / PROOF_FILE, "\n".join(proofs))


def has_ended(state_dir: Path, run: str) -> bool:
    """Return whether the run is known to have held the lock file that the caller holds now."""
    recorded = read_text_or_empty(state_dir / PROOF_FILE).split()
    return any(proof in recorded for proof in _list_proofs(state_dir, run))


def _list_proofs(state_dir: Path, run: str) -> list[str]:
    """Return one or two hashes that tie the run to this lock file, or none if the file cannot be read.

    Either hash is enough to recognize the file. The one with the kernel's boot ID works across containers, whose names
    change. The one with the machine's description works across a reboot, and on macOS. A clone of the whole disk has
    the same inode, but matches neither, because it has another kernel and other network cards.
    """
    try:
        file = (state_dir / directory.LOCK_FILE).stat()
    except OSError:
        return []

    places = [f"machine {_describe_machine()}"]
    if boot_id := read_text_or_empty(BOOT_ID).strip():
        places.append(f"boot {boot_id} device {file.st_dev}")
    return [short_hash(f"{run} {place} inode {file.st_ino}") for place in places]


def _describe_machine() -> str:
    """Return the host name, the machine ID and the MAC addresses of the network cards, if the system has them."""
    cards = NETWORK_INTERFACES.glob("*/device")  # bridges and tunnels have no device, and come and go
    addresses = sorted(read_text_or_empty(card.with_name("address")).strip() for card in cards)
    return " ".join([os.uname().nodename, read_text_or_empty(directory.MACHINE_ID).strip(), *addresses])
