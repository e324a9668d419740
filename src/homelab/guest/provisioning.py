"""Provisions a new OS before k3s starts on it: defaults, packages, the setup script, and finally the marker."""

from homelab.clients.ssh.files import SudoRunner, get_text
from homelab.clients.ssh.shell import Shell
from homelab.config.setup_scripts import combined_digest, read_scripts
from homelab.context import Context
from homelab.errors import HomelabError, Interrupted, NodeFailed
from homelab.guest.cloud_init import wait_for_cloud_init
from homelab.guest.defaults import apply_defaults
from homelab.guest.files.scan_os_disk import MARKER
from homelab.guest.login import EnsureMounted, has_new_os
from homelab.guest.packages import PackageInstaller
from homelab.guest.script_runner import ScriptRunner
from homelab.guest.user_data import os_scan
from homelab.model import NodePlan, Outcome, VmFacts
from homelab.model.settings import ScriptSource
from homelab.state import vm_notes

STATE_DIR = "/var/lib/homelab"
MAX_OS_AGE_S = 2 * 3600
"""An OS that first booted longer ago gets no marker, because the user may have stored data on it in the meantime."""
MACHINE_ID = "/etc/machine-id"
"""systemd writes this file during the first boot."""


class Provisioner:
    """Provisions each new OS once. Different VMs can be provisioned in parallel."""

    def __init__(self, context: Context, ensure_mounted: EnsureMounted, packages: PackageInstaller) -> None:
        self._context = context
        self._ensure_mounted = ensure_mounted
        self._packages = packages
        self._progress = context.report.progress
        self._warnings: dict[str, tuple[Outcome, ...]] = {}

    def provision(self, plan: NodePlan, vm: VmFacts) -> tuple[Outcome, ...]:
        """Provision the VM's OS if it is new, and return the warnings. A repeated call only returns them again.

        Raises HomelabError if k3s must not start on this OS. The next run then resumes the provisioning.
        """
        if not has_new_os(vm):
            return ()
        if vm.config.uuid not in self._warnings:
            shell = self._login(plan, vm)
            self._warnings[vm.config.uuid] = self._provision(plan, vm, shell) if shell else ()
        return self._warnings[vm.config.uuid]

    def _login(self, plan: NodePlan, vm: VmFacts) -> Shell | None:
        """Log in and mount the data disk. Return None if that fails for a VM that is usable without a login."""
        try:
            return self._ensure_mounted(plan.config, vm)
        except Interrupted:
            raise
        except HomelabError as error:
            if self._context.config.k3s.are_members_wanted or self._script_sources(plan):
                raise
            self._packages.skip(plan, vm, error)
            return None

    def _provision(self, plan: NodePlan, vm: VmFacts, shell: Shell) -> tuple[Outcome, ...]:
        name = plan.config.vm_name
        if _has_marker(shell):
            return ()
        # During a rebuild, k3s starts by itself if the VM reboots. That OS still needs everything but the marker.
        has_run_k3s = _has_run_k3s(shell)
        if has_run_k3s and vm_notes.read(vm.config).rebuild is None:
            return ()
        scripts = read_scripts(self._script_sources(plan))
        problem = None
        if not has_run_k3s:  # cloud-init's last stage would wait for k3s
            self._progress(f"{name}: waiting for cloud-init to finish")
            problem = wait_for_cloud_init(name, shell, self._context.clock)
        runner = ScriptRunner(shell, name, self._context.clock, self._context.report)
        if scripts:
            runner.wait_for_earlier_script()
        elif plan.config.setup_scripts:
            runner.stop()
            self._context.report.warn(f"{name}: the setup script was skipped")
        apply_defaults(shell)
        if scripts or plan.config.packages:
            self._packages.install(plan, vm, shell)
        for script in scripts:
            runner.run(script)
        self._record_scripts(vm, combined_digest(scripts))
        if not has_run_k3s and _is_recent(shell):
            _write_marker(shell)
        return Outcome.noted(plan.label, problem)

    def _script_sources(self, plan: NodePlan) -> tuple[ScriptSource, ...]:
        return () if self._context.config.request.skips_setup_script else plan.config.setup_scripts

    def _record_scripts(self, vm: VmFacts, digest: str) -> None:
        """Write the digest of the scripts that ran into the VM's notes, where `status` reads it."""
        record = vm_notes.read(vm.config)
        if record.with_setup_script(digest) != record:
            pve = self._context.pve
            vm_notes.save(pve, vm, vm_notes.load(pve, vm).with_setup_script(digest))


def _has_marker(shell: Shell) -> bool:
    return get_text(shell, MARKER) is not None


def _has_run_k3s(shell: Shell) -> bool:
    """Check the journal, which is the only trace of k3s that is on the OS disk and not copied to the next OS."""
    output = _run(shell, "journalctl", "-u", "k3s", "-u", "k3s-agent", "-n", "1", "-o", "cat", "--no-pager")
    return output.strip() not in ("", "-- No entries --")


def _is_recent(shell: Shell) -> bool:
    """Check by the VM's own clock that the OS first booted within MAX_OS_AGE_S. Return False if that is unknown."""
    first_boot = shell.run(["stat", "-c", "%Y", MACHINE_ID]).stdout.strip()
    now = shell.run(["date", "+%s"]).stdout.strip()
    return first_boot.isdigit() and now.isdigit() and abs(int(now) - int(first_boot)) <= MAX_OS_AGE_S


def _write_marker(shell: Shell) -> None:
    """Create the marker unless it exists. The first sync keeps it from surviving a power cut that loses the rest."""
    _run(shell, "mkdir", "-p", STATE_DIR)
    _run(shell, "sync", "-f", STATE_DIR)
    os_scan.write_marker(shell)
    _run(shell, "sync", "-f", MARKER)


def _run(shell: Shell, *command: str) -> str:
    """Run a command as root and return its output. Raises NodeFailed if it fails."""
    result = SudoRunner(shell).run(command, timeout_s=300)
    if result.exit_code:
        why = result.stderr.strip()[-300:] or f"{command[0]} exited with code {result.exit_code}"
        cure = "Check that the disk of the VM is not full and that sudo works without a password, then run again."
        raise NodeFailed(f"{shell.where}: cannot provision the new OS", why, cure)
    return result.stdout
