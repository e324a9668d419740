"""What happens when an etcd member starts with other data than it last had.

All members serve the cluster's one store of objects. Each has only a version of that store on its disk, and a mark if
its data has diverged. Source: experiments with three members of etcd 3.5.16.
"""

from __future__ import annotations

import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field

from pvelab.k3s.etcd import Member


@dataclass(slots=True)
class Raft:
    """What the members have stored, and which versions of the store descend from which."""

    acknowledged: dict[str, int] = field(default_factory=dict)
    """The latest version that each member has acknowledged as stored. The key for SQLite is ""."""
    followers: set[str] = field(default_factory=set)
    """The members whose progress the present leader remembers."""
    jumps: list[tuple[int, int]] = field(default_factory=list)
    """Each version at which the store returned to an earlier one, with that earlier version."""

    def is_stale(self, name: str, version: int) -> bool:
        """Return whether a member's disk lacks writes that it has acknowledged."""
        return version < self.acknowledged.get(name, version)

    def elect(self, running: Sequence[Member]) -> int | None:
        """Elect a leader. Return the version of its data if that lacks acknowledged writes."""
        self.followers.clear()
        newest = max(member.version for member in running)
        has_stale_voter = any(self.is_stale(member.name, member.version) for member in running)
        return newest if has_stale_voter and newest < max(self.acknowledged.values()) else None

    def follow(self, member: Member, leader_version: int) -> None:
        """Let a member follow the leader. If it has writes that the leader lacks, it diverges silently and for good."""
        for left_at, returned_to in reversed(self.jumps):
            if member.version <= left_at < leader_version:
                leader_version = returned_to
        if member.version > leader_version:
            member.divergence = f"at version {member.version}"


def hash_at(member: Member, data_id: str, revision: int) -> int:
    """Return the hash of a member's keys at a revision that it has."""
    return zlib.crc32(f"{data_id} {revision} {member.divergence}".encode())
