"""Checks the file system on a VM's data disk, and says how to repair a damaged one.

The kernel mounts a damaged file system, and writes then spread the damage. systemd's check is not enough after the
boot: it counts a disk that is busy, as during a repair, as having passed, and does not check that disk again.
"""

import re

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import CommandResult, Shell
from homelab.errors import REPAIR_STEP, UnusableDisk, join_hints, run_hint
from homelab.guest.storage.fstab import DATA_MOUNT
from homelab.guest.storage.mounts import read_mounts
from homelab.model import VmFacts
from homelab.runtime.invocation import command, quote_for_ssh

CHECK_TIMEOUT_S = 3600
"""A clean file system takes a moment. Only one that has recorded errors is read in full."""
BUSY_ATTEMPTS = 15
"""How many times to try a disk that is in use, two seconds apart. The check at boot may still be running."""
IN_USE = re.compile(r" is (in use|mounted)\.|Device or resource busy")
ERRORS_CORRECTED = 1
ERRORS_LEFT = (4, 8, 12)
"""The exit codes of e2fsck for errors that need a decision, for an unreadable file system, and for both."""
SNAPSHOT = "before-e2fsck"


class DamagedDisk(UnusableDisk):
    """The file system on the data disk needs a repair, so waiting for the disk is pointless."""


def check_file_system(shell: Shell, vm: VmFacts, device: str) -> None:
    """Check the data disk as a boot does, which makes only safe repairs. Raises UnusableDisk unless it passes."""
    root = SudoRunner(shell)
    argv = ["e2fsck", "-p", device]
    what = f"{vm.title}: cannot check the data disk"
    for attempt in range(BUSY_ATTEMPTS):
        if attempt:
            root.run(["sleep", "2"])
        result = root.run(argv, timeout_s=CHECK_TIMEOUT_S)
        if checked.exit_codes(0, ERRORS_CORRECTED)(result):
            return
        if result.exit_code not in ERRORS_LEFT:
            raise UnusableDisk(what, checked.Failure(argv, result).why, "Run again.")
        if not IN_USE.search(result.stdout + result.stderr):
            raise damaged_disk_error(vm, device, f"it has failed its file system check ({_quote_finding(result)})")
        if DATA_MOUNT in read_mounts(shell):  # by systemd, after the check at boot
            return
    cure = "If a file system check is running, let it finish. If you have mounted the disk, unmount it. Then run again."
    raise UnusableDisk(what, "another program is using it", cure)


def damaged_disk_error(vm: VmFacts, device: str, why: str, last_resort: str = "") -> DamagedDisk:
    """Return the error for a data disk that stays unmounted until its owner has repaired it."""
    cure = join_hints(
        run_hint(
            f"A repair can discard files, so first back up the VM, or take a snapshot on {vm.node}:",
            f"qm snapshot {vm.vmid} {SNAPSHOT}",
        ),
        run_hint(REPAIR_STEP, command("ssh", vm.config.name, f"sudo e2fsck -fy {quote_for_ssh(device)}")),
        run_hint("To start k3s afterwards, run:", command()),
        run_hint(
            f"Files that have lost their names are in {DATA_MOUNT}/lost+found. If your apps work, delete the snapshot:",
            f"qm delsnapshot {vm.vmid} {SNAPSHOT}",
        ),
        "If the repair fails, restore the VM from a backup.",
        last_resort,
    )
    return DamagedDisk(f"{vm.title}: cannot use the data disk", why, cure)


def _quote_finding(result: CommandResult) -> str:
    """Return why e2fsck could not read the disk, or else the last problem that it has found there."""
    failures = [line for line in result.stderr.splitlines() if line.startswith("e2fsck: ")]
    findings = [line for line in result.stdout.splitlines() if ": " in line]
    lines = failures or findings
    return lines[-1].partition(": ")[2].strip(" .") if lines else f"e2fsck exited with code {result.exit_code}"
