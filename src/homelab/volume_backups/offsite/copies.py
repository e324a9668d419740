"""Shows the archives in the repository as backups in one more place, which any host reads as a stream. Read-only."""

import base64
import json
import math
import zlib
from collections.abc import Iterable, Sequence

from homelab.clients.proxmox import backups
from homelab.clients.proxmox.backups import BackupListing, LastBackup
from homelab.clients.proxmox.nightly_unit import parse_archive_name
from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.context import Context
from homelab.errors import Failed
from homelab.k3s_manager.backup.retention import NAME
from homelab.model import VmConfig, VmFacts, VolumeRow
from homelab.model.offsite import HOST, VOLUME_PREFIX, Copy, is_offsite, name_copy
from homelab.state import vm_notes
from homelab.volume_backups.offsite import access

SETTINGS_PREFIX = "homelab-settings-"


def format_label(config: VmConfig) -> str:
    """Return the label of an archive of this VM, with which a search needs no download."""
    values = {key: text for key, text in config.values.items() if key != "cipassword"}
    return base64.b64encode(zlib.compress(json.dumps(values).encode())).decode()


def select_states(copies: Iterable[Copy]) -> list[Copy]:
    """Return the backups of the cluster's state."""
    return [copy for copy in copies if NAME.fullmatch(copy.name)]


def select_settings(copies: Iterable[Copy]) -> list[Copy]:
    return [copy for copy in copies if copy.name.startswith(SETTINGS_PREFIX)]


def select_archives(copies: Iterable[Copy]) -> list[Copy]:
    return [copy for copy in copies if parse_archive_name(VOLUME_PREFIX + copy.name)]


def find_newest(copies: Iterable[Copy], now: float) -> Copy | None:
    """Return the newest copy that is whole. One that a wrong clock has dated in the future does not count."""
    usable = (copy for copy in copies if copy.saved_at <= now and not copy.is_damaged)
    return max(usable, key=lambda copy: copy.saved_at, default=None)


def read_vm_config(archive: Copy) -> VmConfig:
    return VmConfig(json.loads(zlib.decompress(base64.b64decode(archive.label))))


def find_last(pve: ProxmoxQueries, copies: Iterable[Copy], vm: VmFacts, now: float) -> LastBackup:
    """Return the VM's newest archive among these copies, as `recover` would choose it."""
    listing = BackupListing(_sort(_to_rows(pve, select_archives(copies)), now), has_storages=False)
    return backups.find_last_backup(pve, vm, vm_notes.read(vm.config).data_disk, listing)


def list_own(pve: ProxmoxQueries, copies: Sequence[Copy], vm: VmFacts) -> list[Copy]:
    """Return the archives of this very VM, without those of an earlier data disk."""
    inherited = {row.volume for row in find_last(pve, copies, vm, math.inf).inherited}
    history = BackupListing(tuple(_to_rows(pve, select_archives(copies)))).find_history(vm)
    volumes = {archive.volume for archive in history} - inherited
    return [copy for copy in copies if VOLUME_PREFIX + copy.name in volumes]


def add_to(context: Context, listing: BackupListing, vmid: int | None = None) -> BackupListing:
    """Return the listing with the whole off-site archives, each after its local twin. A failure is an uncertainty."""
    if not context.config.offsite.address:
        return listing
    try:
        contents = access.read_contents(context)
    except Failed as error:
        return listing._replace(uncertainties=(*listing.uncertainties, str(error)))

    rows = [row for row in _to_rows(context.pve, select_archives(contents.whole)) if vmid in (None, row.vmid)]
    return listing._replace(rows=_sort([*listing.rows, *rows], context.clock.now()))


def drop_twins(listing: BackupListing) -> BackupListing:
    """Return the listing without the off-site copies of the archives that a host still has."""
    local = {name_copy(row.volume) for row in listing.rows if not is_offsite(row.volume)}
    rows = (row for row in listing.rows if not (is_offsite(row.volume) and name_copy(row.volume) in local))
    return listing._replace(rows=tuple(rows))


def _to_rows(pve: ProxmoxQueries, archives: Iterable[Copy]) -> list[VolumeRow]:
    """Return a row for each archive, and let `backup_config` answer for it. A repair may have sent one twice."""
    rows = []
    for copy in {copy.name: copy for copy in archives}.values():
        volume = VOLUME_PREFIX + copy.name
        pve.remember_backup_config(volume, read_vm_config(copy))
        vmid = int(copy.name.split("-")[2])  # vzdump-qemu-100-…
        rows.append(VolumeRow(volume, backups.CONTENT, copy.size_bytes, vmid, changed_at=copy.saved_at, host=HOST))
    return rows


def _sort(rows: Iterable[VolumeRow], now: float) -> tuple[VolumeRow, ...]:
    """Return the rows with the newest first, except that an off-site copy from the future comes last."""

    def rank(row: VolumeRow) -> tuple[bool, int, bool]:
        saved_at = row.changed_at or 0
        return is_offsite(row.volume) and saved_at > now, -saved_at, is_offsite(row.volume)

    return tuple(sorted(rows, key=rank))
