"""Grows the data disk of a running VM together with its file system."""

from collections import Counter

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import NodeFailed, join_hints, run_hint
from homelab.guest.storage.disk_usage import name_disk
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.k3s_manager import K3sManager
from homelab.model import Drive, NodePlan, Outcome, Status, VmFacts
from homelab.model.sizes import format_bytes
from homelab.planning.specification.data_disk import find_data_drive
from homelab.planning.specification.storage_space import reserved_bytes
from homelab.planning.specification.values import get_size_bytes
from homelab.runtime.clock import Wait, wait_for
from homelab.runtime.invocation import command
from homelab.vm_manager import applied
from homelab.vm_manager.preflight.storage import is_thin

NOTICE_TIMEOUT_S = 30
RESIZE_TIMEOUT_S = 1800
GROWN_EVENT = "file-system-grown"


def was_grown(context: Context, vm: VmFacts) -> bool:
    """Return whether a run has already grown the file system to the present size of the data disk."""
    size_bytes = get_size_bytes(find_data_drive(vm.config))
    return context.journal.latest((GROWN_EVENT,), uuid=vm.config.uuid, size_bytes=size_bytes) is not None


class DiskGrower:
    """Grows data disks. One instance counts the space of all the disks that it has checked."""

    def __init__(self, context: Context, k3s: K3sManager) -> None:
        self._context = context
        self._pve = context.pve
        self._k3s = k3s
        self._promised_bytes: Counter[tuple[str, str]] = Counter()
        """The space that the checked disks will take, by host and storage. A shared storage has the host ""."""

    def check(self, node: NodePlan, size_bytes: int) -> tuple[str, ...]:
        """Raise NodeFailed if the storage has no room. Return a warning if a thin disk could outgrow it."""
        vm = node.facts.found
        drive = _require_data_drive(vm)
        growth_bytes = size_bytes - get_size_bytes(drive)
        if growth_bytes <= 0:
            return ()

        name = drive.storage
        what = f"cannot grow the data disk of {vm.title}"
        storage = next((row for row in self._pve.storages(vm.node) if row.name == name and row.is_active), None)
        if storage is None:
            cure = f"Check that it is active, and that the API token has Datastore.AllocateSpace on /storage/{name}."
            raise NodeFailed(what, f"storage {name} is unavailable", cure)

        place = ("" if storage.is_shared else vm.node, name)
        free_bytes = max(storage.free_bytes - self._promised_bytes[place], 0)
        is_sparse = is_thin(self._pve, vm.node, storage)
        needed_bytes = growth_bytes if is_sparse else reserved_bytes(storage, growth_bytes)
        shortage = f"storage {name} on {vm.node} has only {format_bytes(free_bytes)} free"

        if needed_bytes > free_bytes and not is_sparse:
            cure = f"Free some space on that storage, or lower {node.config.key('VM_DISK_SIZE')}."
            raise NodeFailed(what, f"it needs {format_bytes(needed_bytes)} more, but {shortage}", cure)

        self._promised_bytes[place] += needed_bytes
        return (f"A VM stops when its storage is full, and {shortage}.",) if needed_bytes > free_bytes else ()

    def grow(self, node: NodePlan, size_bytes: int) -> Outcome:
        """Grow the disk unless it is that large already, and then its file system. Safe to repeat."""
        context = self._context
        disk = f"the data disk of {node.config.vm_name}"
        with context.report.phase(f"Growing {disk}", f"Grew {disk}"), context.report.at_work(node.label):
            context.cluster_lock.acquire()
            self.check(node, size_bytes)
            vm = self._pve.vm(node.facts.found.node, node.facts.found.vmid)
            shell = self._k3s.data_disks.ensure_mounted(node.config, vm)
            context.report.progress("growing the data disk")
            applied.record_growth(context, node)
            config = self._pve.resize_disk(vm.node, vm.vmid, _require_data_drive(vm).key, size_bytes)
            size_bytes = get_size_bytes(find_data_drive(config))
            self._grow_file_system(vm, shell, size_bytes)

        context.journal.note(GROWN_EVENT, uuid=vm.config.uuid, size_bytes=size_bytes)
        applied.record_applied(context, node, ["VM_DISK_SIZE"])

        # Withdraw any finding that this disk is full.
        grown_disk = name_disk(node.config, DATA_MOUNT)
        still_full = [full for full in context.result.full_disks.get(node.label, ()) if full.subject != grown_disk]
        context.result.note_full_disks(node.label, still_full)

        size = format_bytes(size_bytes)
        return Outcome(node.label, Status.CHANGED, f"the data disk of {node.config.vm_name} was grown to {size}")

    def _grow_file_system(self, vm: VmFacts, shell: Shell, size_bytes: int) -> None:
        """Wait until the guest sees the new size of its data disk, and then grow the file system to fill it."""
        root = SudoRunner(shell)
        device = checked.query(root, ["findmnt", "-fno", "SOURCE", DATA_MOUNT]).stdout.strip()
        cure = run_hint("To make it notice, run:", command("restart", vm.config.name))
        wait_for(
            lambda: root.run(["blockdev", "--getsize64", device]).stdout.strip(),
            lambda text: text.isdecimal() and int(text) >= size_bytes,
            Wait(f"{vm.title} does not see the new size of its disk", NOTICE_TIMEOUT_S, self._context.clock, cure),
        )

        def error(failure: checked.Failure) -> NodeFailed:
            log_hint = run_hint("To see the kernel's log, run:", f"{shell.ssh_command} 'sudo dmesg'")
            why = " ".join(failure.result.stderr.split())
            return NodeFailed(
                f"cannot grow the file system of {vm.title}", why, join_hints("The next run tries again.", log_hint)
            )

        checked.output(root, ["resize2fs", device], error, timeout_s=RESIZE_TIMEOUT_S)


def _require_data_drive(vm: VmFacts) -> Drive:
    if drive := find_data_drive(vm.config):
        return drive
    raise NodeFailed(f"cannot grow the data disk of {vm.title}", "it has been detached", "Attach it, then run again.")
