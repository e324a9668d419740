"""What LVM prints when Proxmox makes or grows a thin volume. Source: lvm2 2.03.31, see lvm-thin.jsonl."""

from __future__ import annotations

from pvelab.proxmox.responses import WarningLine
from pvelab.proxmox.state import GIB, MIB, Storage

EXTENT_BYTES = 4 * MIB
UNPROTECTED = (
    "  WARNING: You have not turned on protection against thin pools running out of space.",
    "  WARNING: Set activation/thin_pool_autoextend_threshold below 100 to trigger automatic extension of thin pools "
    "before they get full.",
)


def group(storage: Storage) -> str:
    """The name of the volume group."""
    return storage.options.get("vgname", "pve")


def pool(storage: Storage) -> str:
    """The name of the thin pool, with its group."""
    return f"{group(storage)}/{storage.options.get('thinpool', 'data')}"


def overcommitted(storage: Storage, promised_bytes: int, pool_bytes: int) -> str:
    """The warning that the volumes may outgrow their pool; empty if they cannot."""
    if promised_bytes <= pool_bytes:
        return ""
    sizes = f"Sum of all thin volume sizes ({_shown(promised_bytes)})"
    return f"  WARNING: {sizes} exceeds the size of thin pool {pool(storage)} ({_shown(pool_bytes)})."


def created(name: str, wanted_bytes: int, size_bytes: int, warning: str) -> list[str]:
    """The output of lvcreate; `warning` is that of `overcommitted`."""
    rounded = [f"  Rounding up size to full physical extent {_shown(size_bytes)}"] if size_bytes > wanted_bytes else []
    done = f'  Logical volume "{name}" created.'
    return [*rounded, *UNPROTECTED, done, WarningLine(warning)] if warning else [*rounded, done]


def resized(path: str, before_bytes: int, wanted_bytes: int, size_bytes: int, warning: str) -> list[str]:
    """The output of lvextend for the volume `path`, GROUP/NAME; `warning` is that of `overcommitted`."""
    before, now = (f"{_shown(size)} ({size // EXTENT_BYTES} extents)" for size in (before_bytes, size_bytes))
    lines = [f"  Size of logical volume {path} changed from {before} to {now}."]
    if size_bytes > wanted_bytes:
        lines.insert(0, f"  Rounding size to boundary between physical extents: {_shown(size_bytes)}.")
    done = f"  Logical volume {path} successfully resized."
    return [*lines, *UNPROTECTED, done, warning] if warning else [*lines, done]


def _shown(size_bytes: int) -> str:
    """With `<` before a number that was rounded up."""
    size, unit = (size_bytes / GIB, "GiB") if size_bytes >= GIB else (size_bytes / MIB, "MiB")
    return f"{'<' if round(size, 2) > size else ''}{size:.2f} {unit}"
