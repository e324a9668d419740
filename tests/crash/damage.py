"""Compares two moments of the emulator, and names the harm that no command may do in between."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from typing import cast

from pvelab.guest.guests import Guests
from pvelab.proxmox.state import Volume, World


@dataclass(frozen=True, slots=True)
class Vitals:
    """What is true in the emulator at one moment, whether or not Proxmox and k3s report it yet."""

    writers: Counter[Volume]
    """How many running VMs have each disk."""
    volumes: frozenset[Volume]
    voters: frozenset[str]
    live_voters: frozenset[str]

    @property
    def has_quorum(self) -> bool:
        return 2 * len(self.live_voters) > len(self.voters)


def read_vitals(world: World) -> Vitals:
    """Return the present state. Call this through `lab.look`."""
    guests = cast(Guests, world.guests)
    machines = filter(None, map(guests.machine_if_on, world.vms.values()))
    voters = [voter for cluster in guests.clusters.left for voter in cluster.etcd.voters]
    return Vitals(
        writers=Counter(disk.volume for machine in machines for disk in machine.devices.disks.values()),
        volumes=frozenset(volume for storage in world.volumes.values() for volume in storage.values()),
        voters=frozenset(voter.node_name for voter in voters),
        live_voters=frozenset(voter.node_name for voter in voters if voter.is_up),
    )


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
