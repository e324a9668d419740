"""Decides which VMs need a backup of homelab's, and how safe its place has to be. Read-only."""

from homelab.errors import Failed
from homelab.model import NodeFacts
from homelab.volume_backups import gaps, last_backups, planner
from homelab.volume_backups.data_reader import DataReader
from homelab.volume_backups.places import Survival

JOB_TURN_S = 30 * 3600
"""An archive of the owner's job stands in for a nightly one for this long."""


def has_data(data: DataReader, node: NodeFacts) -> bool:
    """Return False only if the VM's disks provably have no data of an app. Raises Failed.

    Data that seems to be on a disk with backup=0 counts, because its disk cannot always be told.
    """
    vm = node.found
    return bool(node.config.has_volume_backups or data.locate(vm).keys() - gaps.list_outside(data, vm))


def find_least_survival(data: DataReader, node: NodeFacts) -> Survival | None:
    """Return the loss that a backup of the VM has to survive, or None if it needs none. Raises Failed.

    An only server has the cluster's state, whose daily backups may die with the schedule's host.
    """
    if has_data(data, node):
        return Survival.MISTAKE
    k3s_facts = data.facts.k3s
    is_only_server = [member for member in k3s_facts.nodes if member.is_server] == [k3s_facts.node_of(node.found)]
    return Survival.DRIVE if is_only_server and planner.list_allowed_places(data, node.found, Survival.DRIVE) else None


def find_least_beside_jobs(data: DataReader, node: NodeFacts) -> Survival | None:
    """Like `find_least_survival`, but while the owner's job does its work, only a safer place is of use."""
    vm = node.found
    least = find_least_survival(data, node)
    if least is None or data.context.config.offsite.address:  # only homelab's own archives are sent there
        return least
    jobs = data.read_jobs()
    if jobs is None:
        raise Failed("the Proxmox backup jobs cannot be read")
    if not jobs[vm.vmid]:
        return least

    last = last_backups.find_last_by(data.archives, vm, is_ours=False)
    reached = last_backups.judge_if_recent(data, vm, last, JOB_TURN_S)
    if reached is None or reached < least:
        return least
    if reached is Survival.HOST:
        return None
    safer = Survival(reached + 1)
    return safer if planner.list_allowed_places(data, node.found, safer) else None
