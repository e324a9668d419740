"""Deletes homelab's own archives: when they expire, when a job has taken over, and when their pool gets full."""

from collections.abc import Sequence
from itertools import islice

from homelab.clients.proxmox import backups, nightly_unit
from homelab.context import Context
from homelab.errors import Problem
from homelab.model import Plan, VmFacts, VolumeRow
from homelab.report.text import count_of
from homelab.state.records import volume_backups as records
from homelab.volume_backups.places import FULL_POOL_PERCENT, Survival, describe_storage
from homelab.volume_backups.reader import ArchiveReader, DataReader
from homelab.volume_backups.retention import KEPT_NEWEST, list_expired, select_to_free

WATCHED_PERCENT = 85
"""A ZFS dataset that is this full may be on a pool that is at FULL_POOL_PERCENT, because of the archives beside it."""


def delete_archives(archives: ArchiveReader, rows: Sequence[VolumeRow]) -> None:
    """Delete these archives of homelab. A host that `.env` does not name is reached through another. Raises Failed."""
    pve = archives.context.pve
    remaining = list(rows)
    for place in archives.list_places() if rows else ():
        if names := [row.volume.rpartition("/")[2] for row in remaining if row in place.archives]:
            host = place.storage.host if place.storage.host in pve.links else pve.any_connected_host
            pve.run_backup_command(host, nightly_unit.format_removal(archives.reach(place, host), names))
            remaining = [row for row in remaining if row not in place.archives]


def prune(archives: ArchiveReader, vm: VmFacts) -> None:
    delete_archives(archives, list_expired(archives.list_own(vm)))


def hand_over(data: DataReader, vm: VmFacts) -> None:
    """Delete all of homelab's archives of the VM once the owner's job has made three that are as good."""
    own = data.archives.list_own(vm)
    if not own:
        return

    def judge(row: VolumeRow) -> Survival:
        storage = data.archives.find_storage(row.host, row.storage)
        return data.judge_survival(vm, storage) if storage else Survival.MISTAKE

    def has_all_data(row: VolumeRow) -> bool:
        saved = data.context.pve.backup_config(row.host, row.volume)
        if saved is None or not backups.is_backup_of(saved, vm.config):
            return False
        slots = {drive.key for drive in saved.drives if drive.is_backed_up}
        return all(drive is None or drive.key in slots for drive in data.locate(vm).values())

    best = max(map(judge, own))
    later = [row for row in data.archives.list_all().of_vms if (row.changed_at or 0) > (own[0].changed_at or 0)]
    as_safe = (row for row in later if row.vmid == vm.vmid and judge(row) >= best)
    if sum(map(has_all_data, islice(as_safe, backups.MAX_ASKED))) >= KEPT_NEWEST:
        delete_archives(data.archives, [row for row in own if not row.is_protected])


def relieve_full_pools(context: Context, plan: Plan) -> None:
    """Delete homelab's oldest archives from each nearly full pool with guests' disks, and warn. Raises Failed."""
    in_use = (one for one in context.result.storages if one.total_bytes)
    hosts = {one.node for one in in_use if one.used_bytes * 100 >= WATCHED_PERCENT * one.total_bytes}
    if not records.claim_pool_check(context.journal, hosts):
        return

    archives = ArchiveReader(context)
    spared = _list_last_of_lost_vms(archives, plan)
    for place in {describe_storage(place.storage): place for place in archives.list_places()}.values():
        candidates = [row for row in reversed(place.archives) if row not in spared and not row.is_protected]
        if doomed := select_to_free(candidates, place.excess_bytes):
            delete_archives(archives, doomed)
            what = (
                f"homelab has deleted {count_of(len(doomed), 'nightly backup')} from {describe_storage(place.storage)}"
            )
            why = f"its pool was {FULL_POOL_PERCENT}% full, and a full pool stops the guests on it"
            context.report.warn(Problem(what, why, "Free some space there, or add a USB disk or a NAS for backups."))


def _list_last_of_lost_vms(archives: ArchiveReader, plan: Plan) -> list[VolumeRow]:
    """Return the newest archive of each VM that is not known to still have its data."""
    alive = [
        node.vm for node in plan.all_facts if node.vm and node.vm.status.is_running_or_paused and not node.lost_disks
    ]
    replaceable = {row for vm in alive for row in archives.list_own(vm)}

    newest: dict[str, VolumeRow] = {}
    for row in archives.list_all().rows:
        if row not in replaceable and (name := nightly_unit.parse_archive_name(row.volume)):
            newest.setdefault(name.vm_mark, row)
    return list(newest.values())
