"""Reasons not to delete or rebuild a VM, each with the command or setting that resolves it. Pure functions."""

from homelab.planning.guards.k3s import MAX_LISTED, has_joined_k3s, k3s_guards, loss_guards, must_leave_etcd_before_stop
from homelab.planning.guards.overrides import (
    apply_overrides,
    respected_by_allow_data_loss,
    respected_by_force_delete,
    respected_by_force_replace,
)
from homelab.planning.guards.proxmox import (
    CSI_VOLUME,
    VOLUME_OWNER,
    describe_user_hardware,
    duplicate_disk_guards,
    find_user_drives,
    proxmox_guards,
    rebuild_guards,
    replication_cure,
    start_cure,
    unlock_cure,
)
from homelab.planning.guards.rules import (
    allow_data_loss_command,
    combine_guards,
    evaluate_guards,
    find_deletion_guards,
    find_rebuild_guards,
)

__all__ = [
    "CSI_VOLUME",
    "MAX_LISTED",
    "VOLUME_OWNER",
    "allow_data_loss_command",
    "apply_overrides",
    "combine_guards",
    "describe_user_hardware",
    "duplicate_disk_guards",
    "evaluate_guards",
    "find_deletion_guards",
    "find_rebuild_guards",
    "find_user_drives",
    "has_joined_k3s",
    "k3s_guards",
    "loss_guards",
    "must_leave_etcd_before_stop",
    "proxmox_guards",
    "rebuild_guards",
    "replication_cure",
    "respected_by_allow_data_loss",
    "respected_by_force_delete",
    "respected_by_force_replace",
    "start_cure",
    "unlock_cure",
]
