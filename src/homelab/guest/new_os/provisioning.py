"""Provisions a new OS before k3s starts on it, in the same order for a new VM, a rebuild and a restore.

1. Mount the data disk without its directories, restore the SSH host keys, and mount the other local disks.
2. Install the defaults and the packages.
3. Run the setup scripts, and reboot if they ask for that.
4. Write the marker, which records what the OS now contains.
5. Restore the user's data, and merge it with what the scripts wrote.
"""

from __future__ import annotations

from typing import NamedTuple, Protocol

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.config import setup_scripts
from homelab.context import Context
from homelab.errors import Failed, HomelabError, Interrupted, NodeFailed, Problem
from homelab.guest.access.login import MountedShell, has_unfinished_os
from homelab.guest.files import scan_os_disk
from homelab.guest.new_os import cloud_init, defaults, first_boot
from homelab.guest.new_os import setup as os_setup
from homelab.guest.new_os.packages import PackageInstaller
from homelab.guest.user_data import os_scan, restore_mounts
from homelab.model import NodePlan, Outcome, VmFacts
from homelab.model.settings import NodeConfig, ScriptSource, Step
from homelab.planning.specification.data_disk import MountResult
from homelab.state import vm_notes

STATE_DIR = "/var/lib/homelab"
STEP_TIMEOUT_S = 300
MAX_OS_AGE_S = 2 * 3600
"""An OS that first booted longer ago gets no marker, because the user may have stored data on it in the meantime."""
MACHINE_ID = "/etc/machine-id"
"""systemd writes this file during the first boot."""


class ConnectedGuest(NamedTuple):
    """A login to a VM whose OS may not have taken over the data disk yet."""

    shell: Shell
    disk: MountResult


class DataDiskSteps(Protocol):
    """The work on the data disk that provisioning needs. `DataDisks` implements and describes it."""

    def mount_disk(self, node: NodeConfig, vm: VmFacts) -> ConnectedGuest: ...

    def restore_host_keys(self, vm: VmFacts, guest: ConnectedGuest) -> ConnectedGuest: ...

    def take_over(self, node: NodeConfig, vm: VmFacts, guest: ConnectedGuest) -> MountedShell: ...


class Provisioner:
    """Provisions each new OS once. Different VMs can be provisioned in parallel."""

    def __init__(self, context: Context, data_disks: DataDiskSteps, packages: PackageInstaller) -> None:
        self._context = context
        self._data_disks = data_disks
        self._packages = packages
        self._warnings: dict[str, tuple[Outcome, ...]] = {}

    def provision(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        """Provision the VM's OS if it is new, and return the warnings. A repeated call only returns them again.

        Raises Failed if k3s must not start on this OS. The next run then resumes the provisioning.
        """
        if not has_unfinished_os(vm):
            return ()
        if vm.config.uuid not in self._warnings:
            self._context.report.progress("setting up the OS")
            guest = self._login(plan, vm)
            self._warnings[vm.config.uuid] = self._provision(plan, vm, guest) if guest else ()
        return self._warnings[vm.config.uuid]

    def check_boot(self, vm: VmFacts) -> None:
        """Raise NodeFailed if the VM has rebooted unexpectedly since this run started its setup script."""
        if check := self._context.boot_checks.get(vm.config.uuid):
            check()

    def find_cause(self, vm: VmFacts, error: HomelabError) -> HomelabError:
        """Stop watching a failed VM. Return the error for an unexpected reboot if it had one, and otherwise `error`."""
        check = self._context.boot_checks.pop(vm.config.uuid, None)
        try:
            if check and not isinstance(error, Interrupted):
                check()
        except Failed as check_error:  # NodeFailed reports the reboot; any other error means that the check failed
            return check_error if isinstance(check_error, NodeFailed) else error
        return error

    def _login(self, plan: NodePlan, vm: VmFacts) -> ConnectedGuest | None:
        """Log in and mount the data disk. Return None if that fails for a VM that is usable without a login."""
        try:
            return first_boot.log_in(self._context, plan.config, vm, self._data_disks.mount_disk)
        except Failed as error:
            is_rebuild = vm_notes.read(vm.config).unfinished_rebuild is not None
            if is_rebuild or self._context.config.k3s.are_members_wanted or self._script_sources(plan):
                raise
            self._packages.skip(plan, vm, error)
            return None

    def _provision(self, plan: NodePlan, vm: VmFacts, guest: ConnectedGuest) -> tuple[Outcome, ...]:
        """Take the steps that remain once the data disk is mounted, and return the warnings."""
        # An OS is already provisioned if it has the marker, or if k3s has run on it. The exception is an unfinished
        # rebuild: an earlier version restored k3s before the setup script, so a reboot may have started k3s too early.
        # Such an OS still needs every step but the marker.
        has_run_k3s = not guest.disk.needs_takeover and _has_run_k3s(guest.shell)
        if _has_marker(guest.shell) or (has_run_k3s and vm_notes.read(vm.config).unfinished_rebuild is None):
            self._data_disks.take_over(plan.config, vm, guest)
            return ()

        if not self._context.config.request.skips_setup_script:
            self._context.config.require(Step.SETUP_SCRIPT, plan.config.number)
        scripts = setup_scripts.read_scripts(self._script_sources(plan))

        guest = self._data_disks.restore_host_keys(vm, guest)
        problem = None
        if not has_run_k3s:  # cloud-init's last stage would wait for k3s
            problem = cloud_init.wait_for_cloud_init(plan.config.vm_name, guest.shell, self._context.clock)

        self._install(plan, vm, guest.shell, scripts)
        if scripts:  # the VM may have rebooted
            guest = self._data_disks.mount_disk(plan.config, vm)
        self._record_scripts(vm, setup_scripts.combined_digest(scripts))

        if not has_run_k3s and _is_recent(guest.shell):
            _write_marker(guest.shell)
        self._data_disks.take_over(plan.config, vm, guest)
        return Outcome.noted(plan.label, problem)

    def _install(
        self, plan: NodePlan, vm: VmFacts, shell: Shell, scripts: tuple[setup_scripts.SetupScript, ...]
    ) -> None:
        """Mount the local disks, install the defaults and the packages, and run the scripts.

        Without scripts or CLOUD_PACKAGES, only the defaults are needed now. The packages are installed while k3s joins.
        """
        setup = os_setup.OsSetup(self._context, shell, plan.config.vm_name)
        if scripts:
            setup.runner.wait_for_earlier_script()
        elif plan.config.setup_scripts:  # they are skipped, but an earlier run may have left one running
            setup.runner.stop()
            self._context.report.warn(Problem(f"{plan.config.vm_name}: the setup script was skipped"))

        defaults.apply_defaults(shell, has_oom_guard=self._context.config.guest.has_oom_guard)
        if scripts or plan.config.packages:
            restore_mounts.mount_local_disks(shell)
            self._packages.install(plan, vm, shell)
        if scripts:
            self._context.boot_checks[vm.config.uuid] = setup.check_boot
            setup.run(scripts)

    def _script_sources(self, plan: NodePlan) -> tuple[ScriptSource, ...]:
        return () if self._context.config.request.skips_setup_script else plan.config.setup_scripts

    def _record_scripts(self, vm: VmFacts, digest: str) -> None:
        """Write the digest of the scripts that ran into the VM's notes, where `status` reads it."""
        record = vm_notes.read(vm.config)
        if record.with_setup_script(digest) != record:
            pve = self._context.pve
            vm_notes.save(pve, vm, vm_notes.load(pve, vm).with_setup_script(digest))


def _has_marker(shell: Shell) -> bool:
    return checked.exists(SudoRunner(shell), scan_os_disk.MARKER)


def _has_run_k3s(shell: Shell) -> bool:
    """Return whether k3s has run on this OS.

    The systemd journal is the only trace of k3s that is on the OS disk and not copied to the next OS.
    """
    command = ["journalctl", "-u", "k3s", "-u", "k3s-agent", "-n", "1", "-o", "cat", "--no-pager"]
    output = checked.query(SudoRunner(shell), command, _provisioning_error(shell), timeout_s=STEP_TIMEOUT_S).stdout
    return output.strip() not in ("", "-- No entries --")


def _is_recent(shell: Shell) -> bool:
    """Check by the VM's own clock that the OS first booted within MAX_OS_AGE_S. Return False if that is unknown."""
    try:
        first_boot = checked.query(shell, ["stat", "-c", "%Y", MACHINE_ID]).stdout.strip()
        now = checked.query(shell, ["date", "+%s"]).stdout.strip()
    except checked.CheckFailed:  # an OS without a marker is safe, so this is no reason to roll it back
        return False
    return first_boot.isdigit() and now.isdigit() and abs(int(now) - int(first_boot)) <= MAX_OS_AGE_S


def _write_marker(shell: Shell) -> None:
    """Create the marker unless it exists. The first sync keeps it from surviving a power cut that loses the rest."""
    root = SudoRunner(shell)
    error = _provisioning_error(shell)
    checked.output(root, ["mkdir", "-p", STATE_DIR], error, timeout_s=STEP_TIMEOUT_S)
    checked.output(root, ["sync", "-f", STATE_DIR], error, timeout_s=STEP_TIMEOUT_S)
    os_scan.write_marker(shell)
    checked.output(root, ["sync", "-f", scan_os_disk.MARKER], error, timeout_s=STEP_TIMEOUT_S)


def _provisioning_error(shell: Shell) -> checked.BuildError:
    cure = "Check that the disk of the VM is not full and that sudo works without a password, then run again."
    return checked.node_failed(f"{shell.where}: cannot provision the new OS", cure)
