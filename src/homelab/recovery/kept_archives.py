"""Lists the nightly archives that outlast their VM or the schedule, after which nothing prunes them. Read-only."""

import shlex
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence

from homelab.clients.proxmox.backups import MAX_UNREADABLE, BackupListing, list_all_backups, list_nightly
from homelab.clients.proxmox.nightly_unit import parse_archive_name
from homelab.context import Context
from homelab.errors import join_hints, run_hint
from homelab.model import VmFacts, VolumeRow
from homelab.model.sizes import format_bytes
from homelab.recovery.surviving_copies import list_offline
from homelab.report.text import count_of


def describe(
    context: Context,
    *,
    vms: Sequence[VmFacts] = (),
    names: Collection[str] = (),
    may_be_recovering: Callable[[], bool] = lambda: False,
) -> str:
    """Return the archives that stay, as the commands that delete them, or "" if there certainly are none.

    They are those of these `vms`, and of any VM that has had one of the `names`. Another cluster's are left out.
    An owner who pastes the steps of a recovery gets no such command.
    """
    with context.report.at_work(text="looking for nightly backups"):
        listing = list_all_backups(context.pve, context.online_hosts)
        rows = set(_list_by_name(context, listing, names))
    # A copy that the owner has restored under another VMID has the UUID of the original.
    rows |= {row for vm in vms for row in list_nightly(listing, vm.config.uuid) if row.vmid == vm.vmid}

    hints = []
    if rows:
        amount = f"{count_of(len(rows), 'nightly backup')} ({format_bytes(sum(row.size_bytes for row in rows))})"
        hints.append(f"homelab keeps {amount}, which may be the only copy of the apps' data.")
        if not may_be_recovering():
            hints += _suggest_deletion(rows)
    if doubts := [*listing.uncertainties, *(f"{host} is offline" for host in list_offline(context))]:
        hints.append(f"Nightly backups may remain where homelab cannot look: {'; '.join(doubts)}.")
    return join_hints(*hints)


def _suggest_deletion(rows: Collection[VolumeRow]) -> Iterator[str]:
    for host in sorted({row.host for row in rows}):
        commands = sorted(shlex.join(["pvesm", "free", row.volume]) for row in rows if row.host == host)
        yield run_hint(f"To erase that copy for good, run on {host}:", *commands)


def _list_by_name(context: Context, listing: BackupListing, names: Collection[str]) -> Iterator[VolumeRow]:
    """Yield the archives of each VM that has one of these names in its newest readable archive."""
    by_vm = defaultdict(list)
    for row in listing.rows:
        if name := parse_archive_name(row.volume):
            by_vm[name.vm_mark].append(row)

    for rows in by_vm.values() if names else ():
        configs = (context.pve.backup_config(row.host, row.volume) for row in rows[:MAX_UNREADABLE])
        config = next(filter(None, configs), None)
        if config and config.name.lower() in names:
            yield from rows
