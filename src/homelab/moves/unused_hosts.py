"""Says what still depends on a Proxmox host that has none of homelab's VMs. Read-only.

The watcher needs no mention, because the schedule gives its timer to another host automatically.
"""

from collections.abc import Collection, Iterator, Sequence

from homelab.context import Context
from homelab.errors import Problem, join_hints, or_none, run_hint
from homelab.model import MEMBER_TAGS, ClusterStatus, VmRow
from homelab.planning.schedule import placement
from homelab.report.text import count_of
from homelab.runtime.invocation import command
from homelab.vm_manager.removal import lost_vms
from homelab.volume_backups.archive_reader import ArchiveReader


def describe(context: Context, vacated: Collection[str]) -> list[str]:
    """Return the hints for the hosts from which a command has just taken a VM, or found one lost."""
    rows = or_none(context.pve.cluster_vms) or ()
    problems = list_dependencies(context, ArchiveReader(context), rows, vacated)
    return [join_hints(f"{problem}.", problem.cure) for problem in problems]


def list_dependencies(
    context: Context, archives: ArchiveReader, rows: Sequence[VmRow], vacated: Collection[str] | None = None
) -> Iterator[Problem]:
    """Yield a problem for each host without a VM on which the schedule, backups or Proxmox's quorum depend.

    `rows` are all guests. With `vacated`, only those hosts are judged, and their vote always counts. Otherwise it
    counts only where it does harm, because any member of the cluster has one.
    """
    cluster = context.cluster
    names = {block.vm_name for block in context.config.nodes}
    own = [row for row in rows if row.name.lower() in names and (row.node, row.vmid) not in context.pve.abandoned]
    if cluster is None or not own or lost_vms.lacks_majority(cluster):  # a lost quorum has its own advice
        return

    used = {row.node for row in own}
    used |= {row.node for row in rows if not row.name and row.tags & MEMBER_TAGS}  # a dead host's VMs have no names
    if vacated is None:  # a run gives these hosts a VM again
        used |= {block.pve_host for block in context.config.nodes if block.is_enabled}

    for host in cluster.members:
        if host.name in used or (vacated is not None and host.name not in vacated):
            continue
        if host.is_online:
            is_leaving = vacated is not None and all(row.node != host.name for row in rows)
            yield from _judge_online(context, archives, host.name, own, is_leaving=is_leaving)
        elif vacated is not None or _is_vote_harmful(cluster):
            text = f"If it is gone for good, recover its other guests, and then run on {min(cluster.online_names)}:"
            cure = run_hint(text, *lost_vms.list_removal_commands(cluster, [host.name]))
            yield Problem(f"{host.name} is offline, but Proxmox's quorum still counts its vote", "", cure)


def _is_vote_harmful(cluster: ClusterStatus) -> bool:
    """Return whether the quorum would survive the loss of a host, if only the offline hosts had no vote."""
    online = tuple(host for host in cluster.members if host.is_online)
    return len(online) > 1 and cluster._replace(members=online).survives_host_loss and not cluster.survives_host_loss


def _judge_online(
    context: Context, archives: ArchiveReader, host: str, own: Sequence[VmRow], *, is_leaving: bool
) -> Iterator[Problem]:
    """Yield what the host still has, with the steps that retire it. `is_leaving` says that it has no guest at all."""
    cluster = context.cluster
    assert cluster is not None
    successor = min(row.node for row in own)
    duties, hints = [], []

    if placement.find_host(context.config, context.config.schedule.machine, cluster) == host:
        duties.append("the schedule")
        hints.append(run_hint("Before you switch that host off, run:", command("schedule --on", successor)))

    saved = _list_saved(archives, host, own)
    if saved:
        duties.append(f"{count_of(len(saved), 'nightly backup')} of {' and '.join(sorted(set(saved)))}")
        hints.append("Those backups leave with the host, so first copy any that you want to keep.")

    if not (duties or is_leaving):
        return
    members = tuple(member._replace(is_online=member.is_online and member.name != host) for member in cluster.members)
    after = cluster._replace(members=members)
    forcing = [f"pvecm expected {len(after.online_names)}"] if lost_vms.lacks_majority(after) else []
    removal = [*forcing, *lost_vms.list_removal_commands(after, [host])]
    hints.append(run_hint(f"To retire it, switch it off, and then run on {successor}:", *removal))
    if saved:
        hints.append(run_hint("Afterwards, make new backups:", command("backup --volumes")))
    rest = ", and ".join(duties) or "a vote in Proxmox"
    yield Problem(f"{host} has no VM from .env, but it has {rest}", "", join_hints(*hints))


def _list_saved(archives: ArchiveReader, host: str, own: Sequence[VmRow]) -> list[str]:
    """Return the name of the VM for each of homelab's archives on the host's own disks."""
    listing = archives.list_all()
    names = {row.vmid: row.name.lower() for row in own}
    local = {storage.name for storage in listing.storages if storage.host == host and not storage.is_shared}
    held = (archive for archive in listing.archives if archive.host == host and archive.storage in local)
    return [names[archive.vmid] for archive in held if archive.vmid in names]
