"""The etcd of a cluster's servers: members, one learner at a time, quorum, and what is refused to protect it.

Source: etcd, server/etcdserver (mayAddMember, mayRemoveMember with strict-reconfig-check).
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

_UNHEALTHY = "etcdserver: unhealthy cluster"


class EtcdRefusal(Exception):
    """etcd has rejected a membership change."""


@dataclass(slots=True, eq=False)
class Member:
    """A member, named after its node with a dash and a suffix; `is_up` while it runs and can be reached."""

    name: str
    address: str
    is_learner: bool = False
    is_up: bool = True
    id: int = field(default_factory=lambda: secrets.randbits(63))
    version: int = 0
    """The version of the cluster's objects that it has stored. It reports this as its revision."""
    divergence: str = ""
    """Empty unless its data differs from that of the others."""
    save: Callable[[], None] = lambda: None
    """Writes the cluster's present version to its disk."""

    @property
    def node_name(self) -> str:
        """The node that it belongs to, by its name."""
        return self.name.rpartition("-")[0]

    def document(self) -> dict[str, Any]:
        """As `/db/info` shows it."""
        urls = {"peerURLs": [f"https://{self.address}:2380"], "clientURLs": [f"https://{self.address}:2379"]}
        return {"ID": self.id, "name": self.name} | urls | ({"isLearner": True} if self.is_learner else {})


@dataclass(slots=True)
class Etcd:
    """The membership; it can be read and changed only while there is a quorum."""

    members: list[Member] = field(default_factory=list)
    removed: list[Callable[[Member], None]] = field(default_factory=list)
    """Called for each member that is removed."""
    version: tuple[int, int] = (3, 0)
    """The minor version that all members have had at one time; an older etcd does not start with their data."""
    is_restored: bool = False
    """Its data are from a snapshot, and it has not run since: only an etcd of just that minor version starts."""
    left_out: dict[str, list[Member]] = field(default_factory=dict)
    """By the name of each member that a reset left out: the members that its disk still knows."""

    @property
    def voters(self) -> list[Member]:
        """The members that count for quorum."""
        return [member for member in self.members if not member.is_learner]

    @property
    def has_quorum(self) -> bool:
        """More than half of the voters are up."""
        return sum(member.is_up for member in self.voters) > len(self.voters) // 2

    def find(self, name: str) -> Member | None:
        """The member of that name."""
        return next((member for member in self.members if member.name == name), None)

    def of_node(self, node_name: str) -> list[Member]:
        """Members whose name says that they belong to this node."""
        return [member for member in self.members if member.node_name == node_name]

    def found(self, name: str, address: str) -> Member:
        """Start a cluster of one."""
        self.members = [Member(name, address)]
        return self.members[0]

    def reset(self, name: str, address: str) -> Member:
        """Reset to one member with a new name. The disks of the others still have the old membership."""
        self.left_out |= {member.name: self.members for member in self.members}
        return self.found(name, address)

    def known_to(self, member: Member) -> list[Member]:
        """Return the members that are recorded on this member's disk."""
        return self.left_out.get(member.name, self.members)

    def can_start(self, version: tuple[int, int]) -> bool:
        """Does an etcd of this minor version start with the data?"""
        return version == self.version if self.is_restored else version >= self.version

    def agree_on_version(self, running: Mapping[str, tuple[int, int]]) -> None:
        """Once all members are running, permanently adopt the version of the oldest. Members are given by address."""
        self.is_restored = False
        if all(member.address in running for member in self.members):
            self.version = max(self.version, min(running.values()))

    def add_learner(self, name: str, address: str) -> Member:
        """Let a new server in as a learner. Raises EtcdRefusal."""
        if not all(member.is_up for member in self.voters):
            raise EtcdRefusal(_UNHEALTHY)
        if any(member.is_learner for member in self.members):
            raise EtcdRefusal("etcdserver: too many learner members in cluster")
        self.members.append(Member(name, address, is_learner=True))
        return self.members[-1]

    def promote(self, member: Member) -> bool:
        """Make a learner that runs a voter; False when it is not possible now."""
        if member.is_up and self.has_quorum:
            member.is_learner = False
        return not member.is_learner

    def remove(self, member: Member) -> None:
        """Take a member out. Raises EtcdRefusal when the others would lose their quorum."""
        up = sum(voter.is_up for voter in self.voters if voter is not member)
        is_counted = member.is_up and not member.is_learner
        if not self.has_quorum or (is_counted and up < 1 + (len(self.voters) - 1) // 2):
            raise EtcdRefusal(_UNHEALTHY)
        self.members.remove(member)
        for listener in list(self.removed):
            listener(member)
