"""Looks after the backups and disks that an earlier VM has left in the place of a new one."""

import logging
from contextlib import suppress

from homelab.clients.proxmox import backups
from homelab.clients.proxmox.client import Proxmox
from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.model import VmSpec
from homelab.planning.advice.backup_jobs import describe_pruning

logger = logging.getLogger(__name__)


def protect_earlier_backups(context: Context, spec: VmSpec) -> list[Problem]:
    """Protect the last backup with the new VM's VMID on each storage. Return a warning for each one that fails.

    A job prunes by VMID, so the backups of the empty VM would push it out. The owner may add that job later.
    """
    if not spec.vmid:  # `VmidPool` chooses one without backups
        return []

    listing = backups.list_backups(context.pve, spec.node, spec.vmid)
    problems = []
    for storage in listing.storages:
        backup = backups.find_last_at_risk(listing.of_vms, [storage.name])
        if backup is None:
            continue
        try:
            context.pve.protect_backup(spec.node, backup.volume)
        except Failed as error:
            logger.info("cannot protect %s: %s", backup.volume, error)
            problems.append(describe_pruning(spec.name, spec.node, backup.volume))
        else:
            context.report.note(f"Protected {backup.volume} from pruning, as the last backup of an earlier VM.")
    return problems


def check_leftover_disks(pve: Proxmox, spec: VmSpec) -> Problem | None:
    """Return a warning that lists the disks left behind by the deleted VM. Unreadable storages are skipped."""
    old = spec.carried
    if old is None or any(row.vmid == old.vmid for row in pve.cluster_vms()):
        return None

    existing: set[str] = set()
    for storage in {volume.partition(":")[0] for volume in old.volumes}:
        with suppress(Failed):
            existing |= {row.volume for row in pve.storage_content(spec.node, storage)}
    leftovers = [volume for volume in old.volumes if volume in existing]
    if not leftovers:
        return None
    cure = run_hint(
        f"If you no longer need them, delete them on {spec.node}:", *(f"pvesm free {volume}" for volume in leftovers)
    )
    return Problem(f"VM {spec.name}: the deleted VM left disks behind", ", ".join(leftovers), cure)
