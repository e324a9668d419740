"""Remembers since when each Proxmox backup job has covered a VM. Proxmox does not record when a job was created."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from homelab.errors import Failed
from homelab.state.files import UNREADABLE, read_json, write_json


def read(state_dir: Path, vmid: int) -> dict[str, float]:
    """Return when a run first saw each job, in Unix seconds. Without a readable record, every job is new."""
    try:
        document = read_json(_path(state_dir, vmid))
        return {job: float(seen_at) for job, seen_at in document["first_seen"].items()}
    except UNREADABLE:
        return {}


def record(state_dir: Path, vmid: int, first_seen: Mapping[str, float]) -> None:
    """Replace the VM's record, if possible."""
    with suppress(Failed):
        write_json(_path(state_dir, vmid), {"first_seen": dict(first_seen)})


def _path(state_dir: Path, vmid: int) -> Path:
    return state_dir / "backup-jobs" / f"{vmid}.json"
