"""Compares two moments of the emulator, and names the harm that no command may do in between."""

from __future__ import annotations

from collections.abc import Iterator

from pvelab.lab import Vitals


def find_damage(before: Vitals, after: Vitals) -> Iterator[str]:
    """Yield what got worse. One of two healthy servers may go down, because it could never be restarted otherwise."""
    for volume, count in after.writers.items():
        if count > max(before.writers[volume], 1):
            yield f"{volume.volid} was given to two running VMs"
        if volume in before.volumes and volume not in after.volumes:
            yield f"{volume.volid} was deleted while a running VM had it"
    is_healthy_pair = len(before.voters) <= 2 and before.live_voters == before.voters
    if before.has_quorum and not after.has_quorum and not is_healthy_pair:
        yield f"etcd lost its quorum when {sorted(before.live_voters - after.live_voters)} went down"
