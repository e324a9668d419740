"""Records in the VMs' notes what a finished recovery has cost them, so that any computer can make up for it."""

from collections.abc import Iterator

from homelab.clients.proxmox import backups
from homelab.context import Context
from homelab.errors import Failed, Problem, run_hint
from homelab.health_checker import VMHealthChecker
from homelab.k3s_manager import K3sManager
from homelab.model import MIB, NodeFacts
from homelab.model.vm_record import ShrunkMemory
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.records.recovery_progress import Progress
from homelab.volume_backups import need, planner
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.data_reader import DataReader


def record(context: Context, finished: Progress) -> str:
    """Note the memory and the backups that VMs have lost, and return a hint on the backups. A failure is a warning."""
    if not finished.machines:
        return ""

    unsaved = []
    try:
        k3s = K3sManager(context)
        facts = VMHealthChecker(context, k3s).observe()
        nodes = [node for node in facts.nodes if node.vm and node.config.is_enabled]
        for node in nodes:
            _note_memory(context, node, finished.memory_mib.get(node.config.vm_name, 0))
        for node in _list_without_backup(DataReader(ArchiveReader(context), k3s, facts), nodes, finished):
            notes = vm_notes.load(context.pve, node.found)
            vm_notes.save(context.pve, node.found, notes._replace(backups_lost_at=context.clock.now()))
            unsaved.append(node.config.vm_name)
    except Failed as error:
        cure = run_hint("To check their backups, run:", command("status"))
        context.report.warn(Problem("cannot record what the VMs have lost", str(error), cure))

    if not unsaved:
        return ""
    text = f"No backup of {' or '.join(unsaved)} is left on your hosts."
    if context.config.schedule.name:
        return f"{text} The schedule makes one without waiting for the night."
    return run_hint(f"{text} To make one now, run:", command("backup --volumes"))


def _note_memory(context: Context, node: NodeFacts, former_mib: int) -> None:
    """Record the VM's former size if it has less now, whichever step has reduced it. `move` gives it back."""
    mib = node.found.config.memory_bytes // MIB
    if mib < former_mib:
        notes = vm_notes.load(context.pve, node.found)
        vm_notes.save(context.pve, node.found, notes._replace(shrunk_memory=ShrunkMemory(former_mib, mib)))


def _list_without_backup(data: DataReader, nodes: list[NodeFacts], finished: Progress) -> Iterator[NodeFacts]:
    """Yield the VMs that need a backup and certainly have no local one, after a lost host or drive. Raises Failed."""
    context = data.context
    offline = context.cluster.offline_names if context.cluster else frozenset()
    if not (finished.dead_hosts or finished.lost_disks) or offline.difference(finished.dead_hosts):
        return

    listing = backups.list_all_backups(context.pve, context.online_hosts)
    for node in nodes:
        last = backups.find_last_backup(context.pve, node.found, vm_notes.read(node.found.config).data_disk, listing)
        if last.volume or last.uncertainty or planner.find_owners_choice(data, node):
            continue
        if need.find_least_survival(data, node) is not None:
            yield node
