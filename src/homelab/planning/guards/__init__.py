"""Reasons not to delete or rebuild a VM, each with the command or setting that resolves it. Pure functions."""

from homelab.planning.guards.k3s import MAX_NAMED, k3s_guards, loss_guards, must_leave_etcd_before_stop, was_member
from homelab.planning.guards.overrides import (
    not_overridden,
    respected_by_allow_data_loss,
    respected_by_force_delete,
    respected_by_force_replace,
)
from homelab.planning.guards.proxmox import (
    OF_KUBERNETES,
    OWNER,
    additions,
    data_drives,
    plugged_in_twice,
    proxmox_guards,
    rebuild_guards,
    starting,
    unlocking,
    unreplicating,
)
from homelab.planning.guards.rules import against_deleting, against_new_system, combined, consent_to_replace, of_node

__all__ = [
    "MAX_NAMED",
    "OF_KUBERNETES",
    "OWNER",
    "additions",
    "against_deleting",
    "against_new_system",
    "combined",
    "consent_to_replace",
    "data_drives",
    "k3s_guards",
    "loss_guards",
    "must_leave_etcd_before_stop",
    "not_overridden",
    "of_node",
    "plugged_in_twice",
    "proxmox_guards",
    "rebuild_guards",
    "respected_by_allow_data_loss",
    "respected_by_force_delete",
    "respected_by_force_replace",
    "starting",
    "unlocking",
    "unreplicating",
    "was_member",
]
