"""Backups of the agent's VM with the command of the nightly backups, and their restore with qmrestore."""

from collections.abc import Sequence
from dataclasses import dataclass

from acceptance_run import proxmox, store
from acceptance_run.driver import Driver
from acceptance_run.result import Skipped
from homelab.clients.proxmox import nightly_unit
from homelab.clients.proxmox.backup_store import Store
from homelab.clients.proxmox.ssh_transport import node_command_error
from homelab.clients.ssh import checked
from homelab.context import Context
from homelab.errors import Failed, run_hint
from homelab.model import BACKUP_TASK, Facts, K3sFacts, NodeFacts, Verdict, VmFacts
from homelab.model.archive import Archive
from homelab.model.sizes import format_bytes
from homelab.operations.destroy.inventory import create_k3s_manager
from homelab.runtime.clock import Backoff, Wait, wait_while
from homelab.volume_backups import planner
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.data_reader import DataReader
from homelab.volume_backups.host_access import reach
from homelab.volume_backups.nightly import MIN_STORE_FREE_BYTES
from homelab.volume_backups.place_reader import PlaceReader
from homelab.volume_backups.places import Place

TIMEOUT_S = 3600
PACE = Backoff(first_s=5, longest_s=15)
MAX_UNSHARED_PERCENT = 50
"""This leaves room for what a new VM writes between two backups."""


@dataclass
class VmBackup:
    """The archives stay on the test's host, and are deleted with the VMs at the latest."""

    driver: Driver
    _archive: str = ""

    def save(self) -> None:
        """Back up the running VM to a folder. Raises Failed or Skipped."""

        def start(context: Context) -> VmFacts:
            vm = _require_free_host(context)
            places = PlaceReader(ArchiveReader(context)).list_places()
            _start(
                context, vm, [place for place in places if place.storage.host == vm.node and not place.shares_blocks]
            )
            return vm

        vm = proxmox.change(self.driver, "starting the backup of the agent's VM", start)
        with proxmox.connect(self.driver, "waiting for the backup") as context:
            self._archive = _wait_for_archive(context, vm, known=()).volume

    def restore(self) -> None:
        """Delete the VM with its disks, and bring it back from the archive. Raises Failed or Skipped."""
        if not self._archive:
            raise Skipped("there is no backup of it")

        proxmox.change(self.driver, "restoring the agent's VM", lambda context: _replace_vm(context, self._archive))
        self.driver.run()

    def try_store(self) -> None:
        """Back up the VM twice into a new store, and restore it from the second archive. Raises Failed or Skipped.

        The cluster's lock is held until the store is gone, so that the user's own schedule does not start to use it.
        """

        def work(context: Context) -> None:
            vm = _require_free_host(context)
            new_store = store.create(context, self.driver.workspace)
            first = _save_into(context, vm, new_store)
            before_bytes = _measure_bytes(context, new_store)
            second = _save_into(context, vm, new_store)
            _require_sharing(second, _measure_bytes(context, new_store) - before_bytes)

            context.pve.delete_volume(vm.node, first.volume, as_root=True)  # the second has to be complete without it
            _replace_vm(context, second.volume)
            context.pve.delete_volume(vm.node, second.volume, as_root=True)
            store.remove(context, self.driver.workspace)

        proxmox.change(self.driver, "backing up the agent's VM into a store, and restoring it", work)
        self.driver.run()


def _require_free_host(context: Context) -> VmFacts:
    """Return the agent's VM. Raises Skipped if its host cannot start a backup."""
    vm = proxmox.require_vm(context, "agent")
    if not context.pve.has_root(vm.node):
        raise Skipped("it needs SSH to the host as root")
    if context.pve.tasks(vm.node, kind=BACKUP_TASK, is_active=True):
        raise Skipped("another backup is running on the host")
    return vm


def _save_into(context: Context, vm: VmFacts, new_store: Store) -> Archive:
    archives = ArchiveReader(context)
    known = archives.list_own(vm)
    _start(context, vm, [PlaceReader(archives).read_store(new_store)])
    return _wait_for_archive(context, vm, known)


def _start(context: Context, vm: VmFacts, places: Sequence[Place]) -> None:
    """Start the backup to the one of these places that the schedule would choose, with a size limit."""
    block = next(block for block in context.config.nodes if block.vmid == vm.vmid)
    node = NodeFacts(block, Verdict.HEALTHY, "", vm=vm)
    archives = ArchiveReader(context)
    data = DataReader(archives, create_k3s_manager(context), Facts((node,), K3sFacts(is_wanted=True)))
    try:
        choice, fleecing_storage = planner.plan_backup(data, node, places)
    except planner.NoBackup as error:
        context.report.warn(error.problem)  # it has names, which the result must not have
        raise Skipped("homelab would not back it up on this host") from error

    base = choice.place.find_base(archives.list_own(vm))
    sharing = nightly_unit.Sharing(base.volume if base else "", MIN_STORE_FREE_BYTES)
    command = nightly_unit.format_start_command(
        vm,
        nightly_unit.Destination(reach(context, vm.node).shell, choice.place.folder),
        limit=sharing if choice.place.shares_blocks else choice.limit_bytes,
        fleecing_storage=fleecing_storage,
        now=context.clock.now(),
    )
    context.cluster_lock.acquire()
    context.pve.run_backup_command(vm.node, command)


def _wait_for_archive(context: Context, vm: VmFacts, known: Sequence[Archive]) -> Archive:
    """Return the archive of the running backup. Raises Failed unless that leaves a new one and an unlocked VM."""

    def describe_progress() -> str:
        context.cluster_lock.confirm()
        return "it is running" if context.pve.has_nightly_backup(vm.node, vm.vmid) else ""

    wait_while(describe_progress, Wait("waiting for the backup", TIMEOUT_S, context.clock, pace=PACE))

    archives = [row for row in ArchiveReader(context).list_own(vm) if row not in known]
    if not archives:
        cure = run_hint(f"To see its log, run on {vm.node}:", f"journalctl -u {nightly_unit.format_unit(vm.vmid)}")
        raise Failed("the backup has failed", "Proxmox lists no archive of it", cure)
    if lock := context.pve.vm_status(vm.node, vm.vmid).lock:
        raise Failed("the backup has not cleaned up", f"the VM still has the lock {lock}")
    return archives[0]


def _measure_bytes(context: Context, new_store: Store) -> int:
    return PlaceReader(ArchiveReader(context)).read_store(new_store).taken_bytes


def _require_sharing(archive: Archive, added_bytes: int) -> None:
    if added_bytes > archive.size_bytes * MAX_UNSHARED_PERCENT // 100:
        why = f"the second has {format_bytes(archive.size_bytes)}, and took {format_bytes(added_bytes)}"
        raise Failed("the two archives do not share their blocks", why)


def _replace_vm(context: Context, archive: str) -> None:
    vm = proxmox.require_vm(context, "agent")
    proxmox.delete_vm(context, vm)

    command = ["qmrestore", archive, str(vm.vmid), "--storage", context.config.nodes[0].disk_storage]
    checked.output(context.pve.root(vm.node), command, node_command_error, timeout_s=proxmox.RESTORE_TIMEOUT_S)
    context.pve.start_vm(vm.node, vm.vmid)
