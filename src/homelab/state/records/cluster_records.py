"""Records in the journal that a k3s cluster is about to be created, or no longer exists."""

from homelab.state.journal import BOOTSTRAPPING, DESTROYING, RESTORED, Journal, end_cluster_creation, find_unended_entry
from homelab.state.records import args_backup
from homelab.state.records.k3s_change import close_changes
from homelab.state.records.restore_progress import record_restore_end
from homelab.state.records.upgrade_progress import record_upgrade_end

VMS_FOR_NEW_CLUSTER = "vms-for-new-cluster"
FORGOTTEN = "cluster-forgotten"


def record_vms_for_new_cluster(journal: Journal) -> None:
    """Record that `create-cluster` is about to create its VMs."""
    journal.note(VMS_FOR_NEW_CLUSTER)


def are_vms_for_new_cluster(journal: Journal) -> bool:
    """Return whether `create-cluster` has started to create VMs, and has not got as far as installing k3s."""
    return bool(find_unended_entry(journal, VMS_FOR_NEW_CLUSTER, BOOTSTRAPPING, DESTROYING))


def record_forgetting(journal: Journal) -> None:
    journal.note(FORGOTTEN)


def find_replacement_time(journal: Journal) -> float:
    """Return when the cluster was last restored, rolled back or forgotten, or 0."""
    entry = journal.latest((RESTORED, FORGOTTEN))
    return float(entry["at"]) if entry else 0


def end_cluster_records(journal: Journal) -> None:
    """End all unfinished work on a cluster that was deleted, forgotten, or replaced by a backup."""
    close_changes(journal)
    record_upgrade_end(journal)
    if args_backup.list_open_nodes(journal):
        args_backup.close(journal)
    end_cluster_creation(journal)
    record_restore_end(journal)
