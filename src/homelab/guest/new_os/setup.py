"""Runs a VM's setup scripts on its blank OS, reboots it if they ask for that, and detects any other reboot."""

from collections.abc import Sequence
from contextlib import suppress

from homelab.clients.ssh import checked
from homelab.clients.ssh.shell import Shell
from homelab.config.setup_scripts import SKIP_OPTION, SetupScript, combined_digest
from homelab.context import Context
from homelab.errors import ChangedIdentity, Misunderstood, NodeFailed, Problem, TimedOut, join_hints
from homelab.guest.access.login import BOOT_PACE, CONNECTION_ERRORS
from homelab.guest.files.merge_script_files import K3S_CONFIG, K3S_CONFIG_OF_SCRIPT
from homelab.guest.new_os.cloud_init import wait_for_cloud_init
from homelab.guest.new_os.script_runner import ScriptRunner
from homelab.guest.system import os_update
from homelab.guest.user_data import script_files
from homelab.guest.user_data.restore_mounts import mount_local_disks
from homelab.runtime.clock import Wait, wait_for

REBOOT_TIMEOUT_S = 600
STOPPING = "stopping"
SCHEDULED_SHUTDOWN = "/run/systemd/shutdown/scheduled"
"""Exists after a command such as `shutdown -r +1`."""
UNUSED_CONFIG_WARNING = Problem(
    f"the setup script wrote {K3S_CONFIG}, which is not used, because homelab manages that file",
    cure=f"Put its settings in K3S_SERVER_ARGS or K3S_AGENT_ARGS instead. They are in {K3S_CONFIG_OF_SCRIPT}.",
)


class OsSetup:
    """The run of the setup scripts on one OS."""

    def __init__(self, context: Context, shell: Shell, vm_name: str) -> None:
        self._context = context
        self._shell = shell
        self._name = vm_name
        self._boot_id = ""
        """The boot that `check_boot` expects. While it is empty, nothing is checked."""
        self.runner = ScriptRunner(shell, vm_name, context.clock, context.report)

    def run(self, scripts: Sequence[SetupScript]) -> None:
        """Run the scripts that have not yet succeeded on this OS. Raises Failed."""
        shell = self._shell
        self._require_local_disks()
        self._boot_id = os_update.read_boot_id(shell)

        script_files.before_script(shell, combined_digest(scripts))
        for script in scripts:
            self.runner.run(script)
            self.check_boot()
        if script_files.after_script(shell):
            self._context.report.warn(
                UNUSED_CONFIG_WARNING._replace(what=f"{self._name}: {UNUSED_CONFIG_WARNING.what}")
            )

        if os_update.needs_reboot(shell) or checked.exists(shell, SCHEDULED_SHUTDOWN):
            self._reboot()

    def _require_local_disks(self) -> None:
        """Mount the local disks that needed a package, and raise NodeFailed if any that is present stays unmounted."""
        if failed := mount_local_disks(self._shell):
            cure = join_hints(
                "Repair the file system or remove its fstab entry, then run again.",
                f"To continue without the script, add {SKIP_OPTION}.",
            )
            why = f"{', '.join(failed)} cannot be mounted, so the script might format its disk"
            raise NodeFailed("the setup script was not started", why, cure)

    def check_boot(self) -> None:
        """Raise NodeFailed if the VM has rebooted on its own since the scripts began. Wait for a VM that is booting."""
        if not self._boot_id:
            return
        wait = Wait("", self._context.config.guest.start_timeout_s, self._context.clock, pace=BOOT_PACE)
        with suppress(TimedOut):  # whatever needs the VM next reports that it does not answer
            if wait_for(self._read_boot_id, bool, wait) != self._boot_id:
                self._boot_id = ""
                cure = (
                    f"If the script needs a reboot, replace that command by `touch {os_update.REBOOT_REQUIRED}`, and "
                    "homelab reboots the VM before k3s starts. Then run again."
                )
                raise NodeFailed(f"{self._name} rebooted unexpectedly", "the setup script is the likely cause", cure)

    def _reboot(self) -> None:
        clock = self._context.clock
        self._context.report.progress("rebooting after the setup script")
        self._boot_id = ""
        old_boot_id = os_update.reboot(self._shell)

        cure = join_hints(
            "Check what the script changes in the kernel, the network and fstab, then run again.",
            f"To rebuild the VM without the script, add {SKIP_OPTION}.",
        )
        what = "the VM did not come back from the reboot after the setup script"
        wait = Wait(what, REBOOT_TIMEOUT_S, clock, cure, pace=BOOT_PACE)
        self._boot_id = wait_for(
            self._read_boot_id,
            lambda boot_id: boot_id not in ("", STOPPING, old_boot_id),
            wait,
            lambda _: "SSH does not respond",
        )
        wait_for_cloud_init(self._name, self._shell, clock)

    def _read_boot_id(self) -> str:
        """Return the VM's boot ID, STOPPING while it is shutting down, or "" if it does not answer."""
        try:
            state = self._shell.run(["systemctl", "is-system-running"]).stdout.strip()
            return state if state in ("", STOPPING) else os_update.read_boot_id(self._shell)
        except ChangedIdentity:
            raise
        except (*CONNECTION_ERRORS, Misunderstood):
            return ""
