"""Unpacks one drive of a backup into a scratch image, on the first host and storage that turn out to have room."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from homelab.clients.proxmox import unpack_unit
from homelab.clients.proxmox.host_programs.restic import DAMAGED
from homelab.clients.ssh import checked
from homelab.context import Context
from homelab.errors import Failed, or_none
from homelab.model import Drive, VolumeRow
from homelab.model.offsite import is_offsite
from homelab.operations.volume_restore import scratch_image, scratch_lock
from homelab.operations.volume_restore.image import Image
from homelab.operations.volume_restore.scratch_lock import ScratchLock
from homelab.operations.volume_restore.scratch_sites import measure_sites, rank_hosts, rank_sites
from homelab.planning.specification.values import get_size_bytes
from homelab.recovery.archive_streams import find_stream
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.host_access import Host, reach
from homelab.volume_backups.offsite import access
from homelab.volume_backups.place_reader import PlaceReader


@contextmanager
def unpack(reader: ArchiveReader, backup: VolumeRow, drive: Drive) -> Iterator[tuple[ScratchLock, Image]]:
    """Keep this drive unpacked inside the block. Raises Failed."""
    tried = []
    for host in rank_hosts(reader, backup, drive):
        source = _find_source(reader, backup, host)
        if source is None:
            continue
        with scratch_lock.hold(reader, host) as lock:
            lock.require_own()
            if image := _unpack_on(reader, lock.host, backup, drive, source):
                yield lock, image
                return
        tried.append(host)

    why = f"no storage there has room for the data on {drive.key}, because a tenth of each has to stay free"
    cure = "Free some space on a host, or add a storage for backups to one, such as a USB disk."
    raise Failed(f"cannot unpack {backup.volume} on {' or '.join(tried)}", why, cure)


def _find_source(reader: ArchiveReader, backup: VolumeRow, host: str) -> list[str] | None:
    """Return the arguments that tell the script on this host how to read the backup, or None if it cannot."""
    server = unpack_unit.describe_backup_server(PlaceReader(reader).read_settings(backup.storage))
    if host == backup.host:
        return server

    probe = ["true"] if server else reach(reader.context, backup.host, via=host).forward(["true"])
    if is_offsite(backup.volume):
        access.open_repository(reader.context, host).provide()
    elif or_none(lambda: reach(reader.context, host).output(probe)) is None:
        return None
    if server:
        return server
    stream = find_stream(reader.context, backup.host, backup.volume)
    return [stream.command] if stream else None


def _unpack_on(reader: ArchiveReader, host: Host, backup: VolumeRow, drive: Drive, source: list[str]) -> Image | None:
    """Replace the host's image with this drive, or return None if no storage has room. Raises Failed."""
    scratch_image.remove(reader, host)

    size_bytes = get_size_bytes(drive)
    show_progress = partial(_show_progress, reader.context)
    for site in rank_sites(measure_sites(reader, host.name), backup, size_bytes):
        path = scratch_image.allocate(host, site, size_bytes)
        arguments = [path, str(size_bytes), site.storage.name, str(site.reserve_bytes // 1024)]
        arguments += [drive.key, backup.volume, *source]
        result = host.stream(unpack_unit.format_command(arguments), show_progress, unpack_unit.read_script())
        if result.exit_code == 0:
            return Image(host, path)
        if not unpack_unit.has_lacked_room(result):
            why = checked.Failure(["the unit"], result).why
            cure = "If this backup is damaged, choose another one with --from."
            if is_offsite(backup.volume) and DAMAGED not in result.stderr:
                cure = "Run the same command again."
            raise Failed(f"cannot unpack {backup.volume} on {host.name}", why, cure)
        scratch_image.remove(reader, host)
    return None


def _show_progress(context: Context, output: bytes) -> None:
    context.cluster_lock.note_activity()
    if percentages := unpack_unit.PROGRESS.findall(output):
        context.report.progress(f"{int(percentages[-1])}%")
