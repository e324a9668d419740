"""The step of a scheduled run that starts the upload. The run does not wait for it.

Each upload sends whatever is missing, so a failure, a reboot and a first upload of several days need no step of their
own.
"""

from collections.abc import Iterator, Sequence

from homelab.clients.proxmox import nightly_unit
from homelab.clients.proxmox.offsite_repository import Upload
from homelab.clients.proxmox.storage_places import find_backup_folder
from homelab.context import Context
from homelab.errors import Failed, or_none
from homelab.k3s_manager.backup import retention
from homelab.model import DAY_S, KnownCluster, NodeFacts
from homelab.model.offsite import Contents, Copy, name_copy
from homelab.report.redact import redact_text
from homelab.state.records import offsite as records
from homelab.state.records import volume_backups
from homelab.state.schedule import installation
from homelab.state.trust_store import ClusterStore
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.host_access import reach
from homelab.volume_backups.offsite import access, copies, expiry, saved_settings
from homelab.volume_backups.place_reader import PlaceReader

RELIST_S = DAY_S // 2
"""Even with nothing to send, an upload lists the repository this often, and so notices a takeover or a deletion."""


def send_if_due(context: Context) -> None:
    """Start an upload if the repository lacks something. The health check reports a failure that lasts."""
    plan = context.result.plan
    address = context.config.offsite.address
    if not (plan and address and context.report.is_cron) or context.is_dry_run or context.interruption.is_requested:
        return
    if not (installation.is_on_schedule_host() and access.find_sender(context)):
        return
    if volume_backups.has_running(context.journal, nightly_unit.MAX_DURATION_S):
        return
    if not records.is_look_due(context.journal, address):
        return

    context.result.has_looked_offsite = True
    failure = ""
    try:
        _send(context, address, plan.all_facts)
    except Failed as error:
        failure = redact_text(str(error), context.report.secrets)
    or_none(lambda: records.record_look(context.journal, address, failure))


def _send(context: Context, address: str, nodes: Sequence[NodeFacts]) -> None:
    cluster = ClusterStore(context.state_dir).load()
    if cluster is None:
        raise Failed("the k3s cluster has never answered the schedule")
    state = access.read_state(context)
    contents = state.contents
    if contents.claims:
        records.record_key(context.journal, address, contents.claims[-1].label)

    archives = ArchiveReader(context)
    uploads = [*_list_state(context, cluster, contents), saved_settings.pack(contents, context.clock.now())]
    uploads += _list_archives(archives, nodes)
    sent = {(copy.name, copy.saved_at) for copy in contents.whole}
    missing = {upload.name for upload in uploads if (upload.name, upload.saved_at) not in sent}
    if state.is_sending and missing.issubset(state.ordered):
        return
    if not (missing or state.error) and 0 <= context.clock.now() - state.listed_at < RELIST_S:
        return

    # An upload of several days is replaced each night. The new one sends the small files first, and then only what
    # the repository does not have yet.
    repository = access.open_repository(context)
    if state.is_sending:
        repository.stop_upload()
    repository.start_upload(retention.cluster_id_of(cluster), uploads, list(_list_expired(archives, nodes, contents)))
    if not state.is_current(context.clock.now()):
        raise Failed(f"the uploads on {repository.host} end without a result")


def _list_state(context: Context, cluster: KnownCluster, contents: Contents) -> Iterator[Upload]:
    """Yield the newest backup of the cluster's state, unless the passphrase alone could not open it."""
    file = or_none(lambda: retention.series_of(context, cluster).last(context.clock.now()))
    if file is None:
        return
    keys = [claim.label for claim in contents.claims]
    if not retention.has_encrypted_name(file.path) or records.find_used_key(context.journal, file.path.name) in keys:
        yield Upload(file.path.name, int(file.created_at), ["cat", str(file.path)])


def _list_archives(archives: ArchiveReader, nodes: Sequence[NodeFacts]) -> Iterator[Upload]:
    """Yield each VM's newest archive, the smallest first."""
    context = archives.context
    newest = [archive for node in nodes if node.vm for archive in archives.list_own(node.vm)[:1]]
    for archive in sorted(newest, key=lambda archive: archive.size_bytes):
        config = context.pve.backup_config(archive.host, archive.volume)
        if config is None:  # the age of its copy is reported
            continue
        folder = find_backup_folder(PlaceReader(archives).read_settings(archive.storage))
        source = reach(context, archive.host, via=access.find_sender(context))
        command = source.forward(["zstd", "-dc", f"{folder}/{archive.file_name}"])
        label = copies.format_label(config)
        yield Upload(name_copy(archive.volume), archive.saved_at, command, label=label, is_archive=True)


def _list_expired(archives: ArchiveReader, nodes: Sequence[NodeFacts], contents: Contents) -> Iterator[Copy]:
    """Yield what has expired. Only the VMs that still have their data are considered, so a lost VM keeps its copies."""
    yield from expiry.list_expired(copies.select_states(contents.copies), contents.installation)
    yield from expiry.list_expired(copies.select_settings(contents.copies), contents.installation)
    for vm in (node.vm for node in nodes if node.vm and not node.lost_disks):
        protected = {name_copy(archive.volume) for archive in archives.list_own(vm) if archive.is_protected}
        history = copies.list_own(archives.context.pve, contents.copies, vm)
        yield from expiry.list_expired(history, contents.installation, protected)
