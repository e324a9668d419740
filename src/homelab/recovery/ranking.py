"""Ranks the ways back after machines are lost. Pure.

Volumes come before Kubernetes objects, because the ways that bring back only objects give the missing VMs up.
"""

from collections.abc import Iterator, Sequence
from enum import Enum, auto
from math import inf
from typing import NamedTuple

from homelab.planning.servers.lost_servers import costs_quorum


class Way(Enum):
    COPY = auto()
    """A VM's own disks, shared storage, a replica or a Proxmox backup. Only these have the volumes."""
    SURVIVING_SERVER = auto()
    HOMELAB_BACKUP = auto()
    EMPTY_VM = auto()
    NEW_CLUSTER = auto()


class Copy(NamedTuple):
    """A copy of the missing VM `name`."""

    name: str
    text: str
    is_found: bool = True
    """False if it only may exist, as on a storage that cannot be read."""
    is_current: bool = False
    saved_at: float | None = None
    """None if it is current, or if its age is unknown."""
    is_member: bool = False
    """etcd would accept it as the member that it was."""
    hidden_by: tuple[str, ...] = ()
    """The offline hosts, if it may exist only on them."""


class Loss(NamedTuple):
    """What is missing, and what is left. A machine whose state is unknown is neither missing nor a survivor."""

    missing: frozenset[str]
    servers: frozenset[str]
    survivors: frozenset[str]
    """The servers that still have a database."""
    is_k3s_down: bool
    copies: Sequence[Copy] = ()
    backup_at: float | None = None
    """When homelab's newest backup was taken. None if none was found."""

    @property
    def is_cluster_lost(self) -> bool:
        return self.is_k3s_down and costs_quorum(self.missing & self.servers, len(self.servers))


class Offer(NamedTuple):
    """One way back. One that is not found is only named, and has no steps."""

    way: Way
    copy: Copy | None = None
    is_found: bool = True


def rank(loss: Loss) -> Iterator[Offer]:
    """Yield the ways back, the best first. At least one of them is found."""
    for copy in sorted(loss.copies, key=_measure_freshness, reverse=True):
        yield Offer(Way.COPY, copy, copy.is_found)

    if not loss.is_cluster_lost:
        yield Offer(Way.EMPTY_VM)
        return

    if loss.survivors:
        yield Offer(Way.SURVIVING_SERVER)
    yield Offer(Way.HOMELAB_BACKUP, is_found=loss.backup_at is not None)

    has_server_copy = any(copy.is_found and copy.name in loss.servers for copy in loss.copies)
    if not (loss.survivors or has_server_copy or loss.backup_at is not None):
        yield Offer(Way.NEW_CLUSTER)


def _measure_freshness(copy: Copy) -> tuple[bool, float]:
    return copy.is_current, inf if copy.saved_at is None else copy.saved_at  # one of unknown age may be the newest


def complete(loss: Loss, offer: Offer) -> tuple[list[Copy], Way]:
    """Return the copies that come back if the owner takes this offer, and the way that follows them.

    That way is EMPTY_VM if starting the copies is enough. It then concerns only the VMs that have no copy.
    """
    if offer.copy is None:
        return [], offer.way

    by_name = {offer.copy.name: offer.copy}
    for other in rank(loss):
        if other.copy and other.is_found:
            by_name.setdefault(other.copy.name, other.copy)
    copies = sorted(by_name.values())
    return copies, _choose_database(loss, [copy for copy in copies if copy.name in loss.servers])


def _choose_database(loss: Loss, server_copies: Sequence[Copy]) -> Way:
    # An only server has no other member whose data could differ from that of its copy.
    started = {copy.name for copy in server_copies if copy.is_member or len(loss.servers) == 1}
    if not loss._replace(missing=loss.missing - started).is_cluster_lost:
        return Way.EMPTY_VM
    if loss.survivors:
        return Way.SURVIVING_SERVER

    has_newer_copy = any((copy.saved_at or inf) >= (loss.backup_at or 0) for copy in server_copies)
    return Way.SURVIVING_SERVER if has_newer_copy else Way.HOMELAB_BACKUP
