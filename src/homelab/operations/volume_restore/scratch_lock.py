"""Gives a host's scratch image to one command at a time, and keeps it no longer than that command needs it.

The lock is a resource pool that is named after the host, and it exists for as long as the image may. Every run sees
that pool without a further request, so the schedule can clean up after a killed command.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import NamedTuple

from homelab.clients.proxmox.unpack_unit import POOL_PREFIX
from homelab.context import Context
from homelab.errors import Failed, Problem
from homelab.model import DAY_S
from homelab.operations.volume_restore import scratch_image
from homelab.state.vm_notes import format_time, parse_time
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.host_access import Host, reach

COMMENT_PREFIX = "homelab restore-volume has had a scratch image on this host since "


class ScratchLock(NamedTuple):
    """One command's claim to a host's scratch image."""

    context: Context
    host: Host
    comment: str

    def is_own(self) -> bool:
        return self.context.pve.pool_comment(POOL_PREFIX + self.host.name) == self.comment

    def require_own(self) -> None:
        """Raise Failed if another command has taken the image over, because it may now be that of another backup."""
        if not self.is_own():
            why = f"another run has taken over the scratch image on {self.host.name}"
            raise Failed("nothing was restored", why, "Run again.")


@contextmanager
def hold(reader: ArchiveReader, host_name: str) -> Iterator[ScratchLock]:
    """Take over the host's scratch image inside the block, and remove it afterwards. Raises Failed."""
    context = reader.context
    host = reach(context, host_name)
    context.pve.root(host.via)  # without a login, there is nothing to clean up
    lock = ScratchLock(context, host, COMMENT_PREFIX + format_time(context.clock.now()))
    pool = POOL_PREFIX + host_name
    if context.pve.pool_comment(pool) is None:
        context.pve.create_pool(pool, lock.comment)
    else:
        context.pve.set_pool_comment(pool, lock.comment)

    try:
        yield lock
    finally:
        try:
            if lock.is_own():
                _release(reader, host)
        except Failed as error:
            cure = "The next restore on that host removes it, and so does any run of homelab after a day."
            context.report.warn(Problem(f"a scratch image may be left on {host_name}", str(error), cure))


def remove_leftovers(context: Context) -> None:
    """Remove the scratch images that were created over a day ago, on any host. Without one, it sends no request."""
    hosts = [name for name in context.online_hosts if POOL_PREFIX + name in context.result.pools]
    for name in () if context.is_dry_run else hosts:
        with suppress(Failed):  # the next run tries again
            created_at = parse_time((context.pve.pool_comment(POOL_PREFIX + name) or "").removeprefix(COMMENT_PREFIX))
            if created_at and context.clock.now() - created_at >= DAY_S:
                _release(ArchiveReader(context), reach(context, name))


def _release(reader: ArchiveReader, host: Host) -> None:
    scratch_image.remove(reader, host)
    reader.context.pve.delete_pool(POOL_PREFIX + host.name)
