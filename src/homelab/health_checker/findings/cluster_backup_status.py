"""Finds the newest backup of the cluster's state, and checks that it would outlive the cluster. Read-only."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.config import files
from homelab.context import Context
from homelab.errors import Problem
from homelab.k3s_manager.backup import catalog, directory, retention, safety
from homelab.model import DAILY_S, K3sFacts, KnownCluster, VmFacts
from homelab.runtime.durations import format_rough_duration
from homelab.runtime.invocation import command
from homelab.state.schedule import installation
from homelab.state.vm_notes import format_time

PROXMOX_MAC_PREFIX = "BC:24:11:"
"""The prefix of the MAC addresses that Proxmox VE assigns to guests since version 8.1."""


class ClusterBackupStatus(NamedTuple):
    """The newest backup of the cluster, in BACKUP_DIR or in the default directory."""

    directory: Path
    """The directory of `file`, or the one for new backups if there is none."""
    file: retention.BackupFile | None
    uncertainty: str = ""
    """Why a backup, or a newer one, may exist although it was not found."""
    share_hint: str = ""
    """Where a schedule on another machine may have stored newer ones."""

    def finding(self, now: float) -> tuple[str, str]:
        """Return the text for `status`, and a command if the user should act."""
        if self.file:
            found = f"{format_rough_duration(now - self.file.created_at)} ago, {files.format_for_shell(self.file.path)}"
            return (f"{found}, or later ({self.uncertainty})" if self.uncertainty else found), ""
        if self.uncertainty:
            return f"unknown ({self.uncertainty})", command("backup")
        return f"none in {files.format_for_shell(self.directory)}", command("backup")

    def as_json(self) -> dict[str, object]:
        """Return the JSON form. `exists` is None if it is unknown."""
        is_unknown = not self.file and bool(self.uncertainty)
        return {
            "exists": None if is_unknown else bool(self.file),
            "saved_at": format_time(self.file.created_at) if self.file else None,
            "file": str(self.file.path) if self.file else None,
            "folder": str(self.directory),
            "doubt": self.uncertainty or None,
        }


def read_cluster_backup_status(
    context: Context, cluster: KnownCluster | None, k3s_facts: K3sFacts
) -> ClusterBackupStatus | None:
    """Return the newest backup of the cluster, or None if there is no cluster that homelab could back up."""
    if cluster is None or not k3s_facts.is_wanted or (k3s_facts.is_known and not safety.can_be_backed_up(k3s_facts)):
        return None
    last, uncertainty = catalog.find_restorable(context, cluster)

    folder = last.path.parent if last else directory.locate(context.config)
    is_recent = last is not None and context.clock.now() - last.created_at < DAILY_S
    return ClusterBackupStatus(folder, last, uncertainty, "" if is_recent else directory.describe_share(context.config))


def check_backup_location(context: Context, backup_dir: Path, vms: Sequence[VmFacts]) -> list[Problem]:
    """Return a warning if the backup directory is on a disk of the Proxmox installation that it protects."""
    hosts = {node.pve_host for node in context.config.nodes}
    if context.cluster:
        hosts |= {host.name for host in context.cluster.members}

    if (node := directory.local_proxmox_node()) in hosts:
        if installation.is_on_schedule_host() and not context.config.schedule.backup_dir:
            return []  # the owner's computer warns if no server would survive this host
        location = f"on Proxmox host {node} and would be lost with it"
    elif vm := next((candidate for candidate in vms if context.own_macs & set(candidate.config.macs.values())), None):
        location = f"in {vm.title} and would be lost with it"
    elif any(mac.startswith(PROXMOX_MAC_PREFIX) for mac in context.own_macs):
        location = "in a Proxmox guest and would be lost with the cluster if it runs on the same hosts"
    else:
        return []

    cure = f"Set {directory.get_key()} to a share on another machine, or copy the backups to one."
    problem = Problem(f"the backups are stored {location}", f"they are in {backup_dir}", cure)
    return [problem] if directory.is_local(backup_dir) else []
