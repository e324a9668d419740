"""Opens shells on VMs for work on k3s, which requires that the data disk is mounted first."""

from homelab.clients.ssh.shell import Shell
from homelab.context import Context
from homelab.errors import BeingMoved, UnusableDisk, run_hint
from homelab.guest import apt
from homelab.guest.login import MIN_TIMEOUT_S, GuestAccess, MountedShell
from homelab.k3s_manager.data_disk.mount import mount_data_disk
from homelab.model import VmFacts
from homelab.model.settings import NodeConfig, deduplicate_packages
from homelab.planning.data_disk import MountResult, find_data_drive, is_use_recorded, with_use_recorded
from homelab.runtime.clock import Wait, wait_for
from homelab.runtime.invocation import command
from homelab.state import vm_notes

SWITCH_TIMEOUT_S = 3600
"""How long k3s may stay stopped while its data moves to the data disk."""


class DataDisks:
    """Mounts the data disk of each VM, once per OS and run.

    Without its data disk, k3s appears to be missing from a VM, and a join would install it again. Functions that
    install or start k3s therefore take a MountedShell, which only this class creates.
    """

    def __init__(self, context: Context, guests: GuestAccess) -> None:
        self._context = context
        self._guests = guests
        self.found_late: set[str] = set()
        """The system UUIDs of VMs whose data disk was missing at boot and was mounted in this run."""

    def ensure_mounted(self, node: NodeConfig, vm: VmFacts, least_s: float = MIN_TIMEOUT_S) -> MountedShell:
        """Connect to the VM, mount its data disk if it has one, and return the shell to use from then on.

        This may format a new disk, restore k3s, /home and the host key on a new OS, install packages, and write the
        VM's notes. A dry run only connects. `least_s` is the minimum time to wait for SSH.

        Raises UnusableDisk if a rebuild has yet to copy the data from the old OS disk, and other HomelabErrors if the
        connection or the mount fails.
        """
        self._connect_and_mount(node, vm, least_s)
        shell = self._guests.session(vm)
        if shell is None:
            why = "its k3s data is still on the old OS disk"
            raise UnusableDisk(
                f"the rebuild of {vm.title} is unfinished", why, run_hint("To finish it, run:", command())
            )
        return shell

    def mount_for_copy(self, node: NodeConfig, vm: VmFacts) -> Shell:
        """Like `ensure_mounted`, but accept a VM whose data is still on the old OS disk, so that it can be copied."""
        return self._connect_and_mount(node, vm, MIN_TIMEOUT_S)

    def mount_again(self, node: NodeConfig, vm: VmFacts) -> None:
        """Reconnect and check the mounts again, after a restart or after the data has moved to the data disk."""
        self._guests.drop_session(vm)
        self.ensure_mounted(node, vm)

    def _connect_and_mount(self, node: NodeConfig, vm: VmFacts, least_s: float) -> Shell:
        """Return a shell, and keep it as the VM's session unless the data is still waiting to be copied."""
        if session := self._guests.session(vm):
            return session
        is_dry_run = self._context.is_dry_run
        shell = self._guests.connect_and_store_key(node, vm, least_s)
        use = MountResult.NOT_YET
        if find_data_drive(vm.config) and not is_dry_run:
            shell, use = self._mount(node, vm, shell)
        if use is not MountResult.NOT_YET or is_dry_run or not _awaits_copy(vm):
            self._guests.keep_session(vm, MountedShell(shell))
        return shell

    def _mount(self, node: NodeConfig, vm: VmFacts, shell: Shell) -> tuple[Shell, MountResult]:
        """Mount the data disk. Return its state and a shell that expects the host key that the VM has afterwards."""
        clock = self._context.clock
        record = vm_notes.read(vm.config)

        def install(package: str) -> None:
            apt.install(shell, deduplicate_packages([package, *node.packages]), clock)

        def mount() -> MountResult | str:
            try:
                return mount_data_disk(
                    shell, vm.title, may_format=record.is_data_disk_new, rebuild=record.rebuild, install=install
                )
            except BeingMoved as error:
                return str(error)

        wait = Wait(f"{vm.title}: k3s is still stopped", SWITCH_TIMEOUT_S, clock)
        use = wait_for(mount, lambda result: isinstance(result, MountResult), wait)
        if use is MountResult.FOUND_LATE:
            self.found_late.add(vm.config.uuid)
        if use is MountResult.NEW_SYSTEM or record.rebuild:
            shell = self._guests.follow_host_key(vm, shell)
        if use is not MountResult.NOT_YET and not is_use_recorded(vm.config):
            self._record_use(vm)
        return shell, use if isinstance(use, MountResult) else MountResult.NOT_YET

    def _record_use(self, vm: VmFacts) -> None:
        """Record in the VM's notes that its data disk is in use and must never be formatted again."""
        pve = self._context.pve
        record = with_use_recorded(vm_notes.load(pve, vm), self._context.clock.now())
        if record.data_disk:
            self._guests.keys.save_data_disk(record.config.uuid, record.data_disk)
        vm_notes.save(pve, vm, record)


def _awaits_copy(vm: VmFacts) -> bool:
    """Check whether a rebuild of this VM copies from the old OS disk. Only the data disk shows if that is done."""
    rebuild = vm_notes.read(vm.config).rebuild
    return rebuild is not None and rebuild.reads_old_disk
