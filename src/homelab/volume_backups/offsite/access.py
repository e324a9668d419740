"""Chooses the host through which the repository is used, and reads from it once for each command."""

from collections.abc import Sequence
from contextlib import suppress

from homelab.clients.proxmox.offsite_repository import Repository
from homelab.context import Context
from homelab.errors import Failed
from homelab.model.archive import Archive
from homelab.model.offsite import Contents, SendState, name_copy
from homelab.model.settings import OffsiteConfig
from homelab.planning.schedule import placement
from homelab.volume_backups.host_access import reach


def find_sender(context: Context) -> str:
    """Return the host that uploads, or "" unless the schedule runs on a Proxmox host."""
    schedule = context.config.schedule
    return placement.find_host(context.config, schedule.machine, context.cluster) if schedule.name else ""


def open_repository(context: Context, host_name: str = "", settings: OffsiteConfig | None = None) -> Repository:
    """Return the repository on this host, by default the sender or, if that is off, another. Raises Failed."""
    if not host_name:
        sender = find_sender(context)
        host_name = sender if sender in context.online_hosts else context.pve.any_connected_host
    host = reach(context, host_name)
    root = context.pve.root(host.via)
    return Repository(settings or context.config.offsite, host_name, root, host.forward, not context.is_dry_run)


def read_state(context: Context) -> SendState:
    """Return what the uploads have noted on the sender. Raises Failed."""
    return context.reads.get("off-site state", lambda: open_repository(context, find_sender(context)).read_state())


def read_contents(context: Context) -> Contents:
    """List the repository. A scheduled run takes the last listing, because it may ask every minute. Raises Failed."""
    if context.report.is_cron and find_sender(context) and (state := read_state(context)).listed_at:
        return state.contents
    return context.reads.get("off-site contents", lambda: open_repository(context).read_contents())


def stop_upload_of(context: Context, archives: Sequence[Archive]) -> None:
    """Call this before deleting archives, because an open file keeps its blocks. The schedule starts a new upload."""
    if not (context.config.offsite.address and (sender := find_sender(context))):
        return
    with suppress(Failed):  # the room may be needed urgently
        repository = open_repository(context, sender)
        if {name_copy(archive.volume) for archive in archives}.intersection(repository.read_state().ordered):
            repository.stop_upload()
