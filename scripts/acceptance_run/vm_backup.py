"""A backup of the agent's VM with the command of the nightly backups, and its restore with qmrestore."""

from dataclasses import dataclass

from acceptance_run import proxmox
from acceptance_run.driver import Driver
from acceptance_run.result import Skipped
from homelab.clients.proxmox import nightly_unit
from homelab.clients.proxmox.ssh_transport import node_command_error
from homelab.clients.ssh import checked
from homelab.context import Context
from homelab.errors import Failed, run_hint
from homelab.model import BACKUP_TASK, Facts, K3sFacts, NodeFacts, Verdict, VmFacts
from homelab.operations.destroy.inventory import create_k3s_manager
from homelab.runtime.clock import Backoff, Wait, wait_while
from homelab.volume_backups import planner
from homelab.volume_backups.reader import ArchiveReader, DataReader

TIMEOUT_S = 3600
PACE = Backoff(first_s=5, longest_s=15)


@dataclass
class VmBackup:
    """The archive stays on a storage of the test's host, and is deleted with the VMs."""

    driver: Driver
    _archive: str = ""

    def save(self) -> None:
        """Back up the running VM. Raises Failed unless that leaves an archive and an unlocked VM, or Skipped."""
        vm = proxmox.change(self.driver, "starting the backup of the agent's VM", _start)

        with proxmox.connect(self.driver, "waiting for the backup") as context:
            wait = Wait("waiting for the backup", TIMEOUT_S, self.driver.clock, pace=PACE)
            wait_while(lambda: "it is running" if context.pve.has_nightly_backup(vm.node, vm.vmid) else "", wait)

            archives = ArchiveReader(context).list_own(vm)
            if not archives:
                unit = nightly_unit.format_unit(vm.vmid)
                cure = run_hint(f"To see its log, run on {vm.node}:", f"journalctl -u {unit}")
                raise Failed("the backup has failed", "Proxmox lists no archive of it", cure)
            if lock := context.pve.vm_status(vm.node, vm.vmid).lock:
                raise Failed("the backup has not cleaned up", f"the VM still has the lock {lock}")
        self._archive = archives[0].volume

    def restore(self) -> None:
        """Delete the VM with its disks, and bring it back from the archive. Raises Failed or Skipped."""
        if not self._archive:
            raise Skipped("there is no backup of it")

        def replace(context: Context) -> None:
            vm = proxmox.require_vm(context, "agent")
            proxmox.delete_vm(context, vm)

            command = ["qmrestore", self._archive, str(vm.vmid), "--storage", context.config.nodes[0].disk_storage]
            checked.output(context.pve.root(vm.node), command, node_command_error, timeout_s=proxmox.RESTORE_TIMEOUT_S)
            context.pve.start_vm(vm.node, vm.vmid)

        proxmox.change(self.driver, "deleting and restoring the agent's VM", replace)
        self.driver.run()


def _start(context: Context) -> VmFacts:
    """Start the backup, with the schedule's choice of storages and its size limit. Return the VM."""
    vm = proxmox.require_vm(context, "agent")
    if not context.pve.has_root(vm.node):
        raise Skipped("it needs SSH to the host as root")
    if context.pve.tasks(vm.node, kind=BACKUP_TASK, is_active=True):
        raise Skipped("another backup is running on the host")

    block = next(block for block in context.config.nodes if block.vmid == vm.vmid)
    node = NodeFacts(block, Verdict.HEALTHY, "", vm=vm)
    archives = ArchiveReader(context)
    data = DataReader(archives, create_k3s_manager(context), Facts((node,), K3sFacts(is_wanted=True)))
    places = [place for place in archives.list_places() if place.storage.host == vm.node]
    try:
        choice, fleecing_storage = planner.plan_backup(data, node, places)
    except planner.NoBackup as error:
        context.report.warn(error.problem)  # it has names, which the result must not have
        raise Skipped("homelab would not back it up on this host") from error

    command = nightly_unit.format_start_command(
        vm,
        archives.reach(choice.place, vm.node),
        limit=choice.limit_bytes,
        fleecing_storage=fleecing_storage,
        now=context.clock.now(),
    )
    context.cluster_lock.acquire()
    context.pve.run_backup_command(vm.node, command)
    return vm
