"""Brings back the stores that Proxmox no longer knows, as after a reinstallation, so that their archives are found."""

from collections.abc import Iterator

from homelab.clients.proxmox.backup_store import Store
from homelab.context import Context
from homelab.errors import Failed, Problem, join_hints, run_hint
from homelab.runtime.invocation import command
from homelab.volume_backups import stores
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.place_reader import PlaceReader


def bring_back(context: Context, *, is_forced: bool) -> bool:
    """Make each store readable, and return whether there was any that Proxmox could not read.

    A dry run only names the stores. Raises Failed if one cannot be mounted, unless `is_forced`.
    """
    places = PlaceReader(ArchiveReader(context))
    hidden = [store for host in context.online_hosts for store in _list_hidden(places, host)]
    if context.is_dry_run:
        for store in hidden:
            context.report.say(
                f"{store.pool.name} on {store.pool.host} has nightly backups that Proxmox cannot read, so the steps "
                f"below ignore them. Without --dry-run, this command first brings back their storage {store.name}."
            )
        return False

    for store in hidden:
        try:
            stores.attach(context, store)
            context.report.say(f"Brought back the storage {store.name}, which has nightly backups.")
        except Failed as error:
            if not is_forced:
                cure = join_hints(error.cure, run_hint("To recover without them, run:", command("recover --force")))
                raise Failed(f"cannot read the nightly backups in {store.name}", str(error), cure) from error
    return bool(hidden)


def _list_hidden(places: PlaceReader, host: str) -> Iterator[Store]:
    """Yield the host's stores that Proxmox cannot read, and warn if that cannot be told."""
    try:
        yield from stores.list_hidden(places, host)
    except Failed as error:
        places.context.report.warn(Problem(f"cannot look for nightly backups in the pools of {host}", str(error)))
