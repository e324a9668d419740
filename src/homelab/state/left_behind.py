"""Remembers on this machine what a rebuild reported as existing only on the old OS disk, so that `prune` can say it."""

from pathlib import Path

from homelab.model import PreviousOs, VmFacts
from homelab.state.os_scans import CachedScan, ScanCache

DIRECTORY = "left-behind"


def save(cache_dir: Path, vm: VmFacts, old: PreviousOs, description: str) -> None:
    ScanCache(cache_dir / DIRECTORY).save(_identify(vm, old), CachedScan(old.replaced_at, description))


def load(cache_dir: Path, vm: VmFacts, old: PreviousOs) -> str:
    """Return the description, or "" if this machine has none."""
    cached = ScanCache(cache_dir / DIRECTORY).load(_identify(vm, old))
    return str(cached.result) if cached else ""


def _identify(vm: VmFacts, old: PreviousOs) -> str:
    return f"{vm.config.uuid} until {int(old.replaced_at)}"  # the volume's name can change
