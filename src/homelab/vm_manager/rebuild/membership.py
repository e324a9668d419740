"""What happens to a VM's member of k3s while the VM gets another system: it pauses, and goes on there.

Only a VM that cannot keep its place, or whose data cannot come along, makes a new member. Its old one leaves as that of
a VM that is deleted, once the other system answers; the run then joins it as it joins a new VM.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from homelab.clients.proxmox.vm_locks import has_backup
from homelab.context import Context
from homelab.errors import HomelabError, Interrupted, InUse, NodeFailed, StillMember, or_none
from homelab.health_checker.risks import StakesReader
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.data_disk.mount import leave_k3s, start_k3s
from homelab.k3s_manager.service.first_start import start_failure
from homelab.k3s_manager.service.install import time_in
from homelab.model import DataMigration, NodePlan, Rebuild, VmFacts
from homelab.planning.data_disk import is_in_use
from homelab.planning.guards import consent_to_replace, must_leave_etcd_before_stop
from homelab.runtime.invocation import command
from homelab.state import vm_notes
from homelab.state.reported import LOG
from homelab.vm_manager.delete import check_unchanged
from homelab.vm_manager.rebuild import host_paths
from homelab.vm_manager.rebuild.disk_swap import HalfRebuilt, Rebuilder, SystemDisk


class SystemChanges:
    """Changes the system of one VM at a time. `turn` is held while a member is away."""

    def __init__(self, context: Context, k3s: K3sManager, rebuilder: Rebuilder) -> None:
        self._context = context
        self._pve = context.pve
        self._k3s = k3s
        self._rebuilder = rebuilder
        self.turn = threading.Lock()

    def change(self, node: NodePlan, disk: SystemDisk, check_guards: Callable[[], object]) -> VmFacts:
        """Have the VM boot from another disk, or go on with that if an earlier run began it; returns it then.

        If it fails, raises TakenBack, or HalfRebuilt if the next run has to go on; anything else is raised before the
        VM is changed. `check_guards` raises NodeFailed if the VM has to stay as it is.
        """
        vm = node.facts.found
        begun = node.facts.past.rebuild
        runs_old_system = vm.is_running and (begun is None or not self._rebuilder.has_new_disk(vm, begun))

        def check() -> None:
            if begun is None:
                check_unchanged(self._pve, vm, "rebuilt")
                check_guards()
                if runs_old_system and has_backup(self._pve, vm.node, vm.vmid):
                    cure = f"wait for it to end: pvesh get /nodes/{vm.node}/tasks --source active; then run again"
                    raise InUse(f"{vm.title} is not rebuilt", f"a backup has begun on {vm.node}", cure)

        if runs_old_system:  # or the backup may lock it while it is off
            self._pve.wait_for_backup(vm.node, vm.vmid)
        with self.turn:
            stays = self.stays_member(node, is_new=disk.is_new)
            if not stays:
                self._k3s.keep_away_from(node.config.vm_name)  # another node's check may have chosen this VM meanwhile
            check()
            away = self._k3s.changes.paused if stays else self._k3s.changes.prepared
            with away(vm.config.uuid, is_running=runs_old_system or _may_run_old_disk(vm, begun)) as took_time:
                if took_time:
                    check()
                copies_folders = begun is None and self._hand_over(node, disk)
                boot_id = "" if stays else self._k3s.servers.boot_id(vm.config.uuid)
                rebuild = self._rebuilder.begin(node, disk, boot_id, copies_folders=copies_folders)
                with self._rebuilder.taken_back_on_errors(vm, rebuild):
                    go_on = self._as_new_member if rebuild.boot_id else self._as_same_member
                    return go_on(node, rebuild, disk)

    def stays_member(self, node: NodePlan, *, is_new: bool = True) -> bool:
        """Does the VM's k3s go on as the member that it is? A rebuild that has begun goes on as it began.

        On a system that is not new, it does whatever `.env` says: k3s starts there as soon as it has its data.
        """
        vm = node.facts.found
        begun = node.facts.past.rebuild
        if begun is None and is_new:
            reads_old_disk = node.facts.data_migration is DataMigration.FROM_OLD_DISK
            return reads_old_disk or StakesReader(self._context, self._k3s).stays_member(node.config, vm)
        return bool(begun and begun.copies_data) or (is_in_use(vm.config) and not (begun and begun.boot_id))

    def _hand_over(self, node: NodePlan, disk: SystemDisk) -> bool:
        """See host_paths.hand_over."""
        if disk.disk in vm_notes.read(node.facts.found.config).only_copies:
            host_paths.leave_folders(self._context, self._k3s, node)
            return False
        may_read = disk.is_new and node.facts.stakes is not None and node.facts.stakes.may_read_old_disk
        return host_paths.hand_over(self._context, self._k3s, node, may_read_old_disk=may_read)

    def _as_same_member(self, node: NodePlan, rebuild: Rebuild, disk: SystemDisk) -> VmFacts:
        now = self._rebuilder.come_up(node, rebuild, disk)
        if is_in_use(now.config):
            self._start_k3s(node, rebuild, now)
        return now

    def _start_k3s(self, node: NodePlan, rebuild: Rebuild, vm: VmFacts) -> None:
        """Start k3s. Raise NodeFailed if a new OS cannot run it and the old OS can still be restored."""
        # The code that works inside a VM is imported late, because a run that changes nothing does not need it.
        shell = self._k3s.data_disks.ensure_mounted(node.config, vm)
        name = node.config.vm_name
        can_roll_back = rebuild.is_new and not (rebuild.is_lost or rebuild.copies_data)
        if not can_roll_back or self._context.config.request.for_vm(node.config.number).allow_data_loss:
            start_k3s(shell, vm.title)
            return
        since = time_in(shell)
        start_k3s(shell, vm.title)
        self._context.report.progress(f"{name}: checking that k3s starts on the new OS")
        if log := start_failure(shell, vm.title, since, self._context.clock):
            cure = (
                "if k3s needs a package or a file that the new OS lacks, add it with CLOUD_PACKAGES or "
                f"VM_SETUP_SCRIPT and run again; to keep the new OS anyway: {consent_to_replace(name)}"
            )
            raise NodeFailed("k3s cannot start", f"it keeps exiting{LOG}{log}", cure)

    def _as_new_member(self, node: NodePlan, rebuild: Rebuild, disk: SystemDisk) -> VmFacts:
        """Once the old member has left, the old system is no way back any more: the next run goes on."""
        vm = node.facts.found
        k3s = self._k3s
        name = node.config.vm_name
        may_have_left = node.facts.past.rebuild is not None
        try:
            if self._must_leave_first(vm, rebuild):
                why = "with it down k3s would stop"
                self._context.report.progress(f"{node.name}: taking the VM out of etcd while it runs: {why}")
                k3s.changes.remove(name, vm.config.uuid, is_off=False)
            now = self._rebuilder.come_up(node, rebuild, disk)
            boot_id = k3s.servers.boot_id(vm.config.uuid)
            if boot_id == rebuild.boot_id:
                may_have_left = True
                k3s.changes.remove(name, vm.config.uuid)
            if boot_id in ("", rebuild.boot_id) and is_in_use(now.config):
                leave_k3s(k3s.data_disks.ensure_mounted(node.config, now), node.facts.vm_title)
            return now
        except (Interrupted, InUse, StillMember):
            raise
        except HomelabError as error:
            if not may_have_left or or_none(lambda: self._has_left(vm, rebuild)) is False:
                raise
            back = f"to have its earlier system back: {command('undo', vm.config.name)}"
            cure = f"{error.cure or 'run again'}; or, {back}"
            raise HalfRebuilt(f"{vm.title} is not in the cluster yet", str(error), cure) from error

    def _must_leave_first(self, vm: VmFacts, rebuild: Rebuild) -> bool:
        """Is it one of two etcd voters, which runs with its old system?"""
        if not vm.is_running or self._rebuilder.has_new_disk(vm, rebuild):
            return False
        cluster = self._k3s.observe()
        if cluster.problem:
            raise StillMember(*cluster.problem)
        return must_leave_etcd_before_stop(vm, cluster)

    def _has_left(self, vm: VmFacts, rebuild: Rebuild) -> bool:
        has_new_disk = self._rebuilder.has_new_disk(vm, rebuild)
        return has_new_disk and rebuild.boot_id != self._k3s.servers.boot_id(vm.config.uuid)


def _may_run_old_disk(vm: VmFacts, begun: Rebuild | None) -> bool:
    """Is that plugged in to be read? Then the old system may have come up, as after a power cut during the copy."""
    in_use = (drive.volume for drive in vm.config.drives if drive not in vm.config.unused_drives)
    return vm.is_running and begun is not None and begun.reads_old_disk and begun.volume in in_use
