"""Ends the journal's records about a k3s cluster that no longer exists."""

from homelab.state import args_backup
from homelab.state.journal import Journal, end_cluster_creation
from homelab.state.k3s_change import close_changes
from homelab.state.restore_progress import record_restore_end
from homelab.state.upgrade_progress import record_upgrade_end


def end_cluster_records(journal: Journal) -> None:
    """End all unfinished work on a cluster that was deleted, forgotten, or replaced by a backup."""
    close_changes(journal)
    record_upgrade_end(journal)
    if args_backup.list_open_nodes(journal):
        args_backup.close(journal)
    end_cluster_creation(journal)
    record_restore_end(journal)
