"""Mounts a VM's data disk, and gives a new system the k3s that is on it."""

from __future__ import annotations

from collections.abc import Sequence
from uuid import uuid4

from homelab.clients.ssh.files import Sudo, get_text, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.errors import BeingMoved, UnusableDisk
from homelab.guest.files.k3s_files import ARCHIVE
from homelab.guest.fstab import DATA, DATA_ID, FSTAB, SYSTEM_ID, folders_in, has_disk_by_uuid, with_disk, with_folders
from homelab.guest.login import InstallPackage, MountedShell
from homelab.guest.mounts import mounted_devices, remove_misplaced_mounts, write_fstab
from homelab.guest.user_data.restore import restore_belongings
from homelab.guest.user_data.system_files import BEFORE_K3S, K3S_FILES, SCRIPTS, restore_commands
from homelab.k3s_manager.cluster.k3s_config import DATA_FOLDER
from homelab.k3s_manager.cluster.server import SUDO_PASSWORD, allowing_sudo
from homelab.k3s_manager.service.download import BINARY
from homelab.k3s_manager.service.install import ETCD_NAME_FILE, forget_etcd, remove_service, unit_states
from homelab.k3s_manager.service.stop import is_stopped_for_shutdown
from homelab.model import Rebuild
from homelab.planning.data_disk import FOLDERS, SERIAL, Use

UNIT_FILES = tuple(
    f"/etc/systemd/system/{name}"
    for unit in ("k3s.service", "k3s-agent.service")
    for name in (unit, f"{unit}.env", f"{unit}.d", f"multi-user.target.wants/{unit}")
)
USE_IN_THIS_SYSTEM = (["sync", "-f", SYSTEM_ID], ["cp", SYSTEM_ID, DATA_ID], ["sync", "-f", DATA_ID])
"""After these commands k3s may run in this system, and in no other one.

First comes what the system disk has got until then: after a power failure, k3s' units would else be empty files.
"""

SWITCH = "homelab-data-switch"
"""A unit of systemd: it copies the last changes while k3s is stopped, and has it use the data disk from then on."""
FORMAT_TIMEOUT_S = 600
STEP_TIMEOUT_S = 120
LOOKS = 5
"""How often a disk is looked for, a second apart: it takes the VM a moment to see one that was just plugged in."""
COPY_TIMEOUT_S = 6 * 3600


def mount_data(shell: Shell, title: str, *, may_format: bool, rebuild: Rebuild | None, install: InstallPackage) -> Use:
    """Mount the data disk. In a system that is new to it, put k3s and the owner's belongings in place.

    Not while a `rebuild` has yet to fill it from the disk of the old system. Can be repeated.
    Raises BeingMoved for a moment of `homelab data-disk`, NodeFailed if the disk cannot be used.
    """
    root = Sudo(shell)
    compared = root.run(["cmp", "-s", SYSTEM_ID, DATA_ID])
    if SUDO_PASSWORD.search(compared.stderr):
        cure = f"allow sudo without a password in the VM: {allowing_sudo(shell.where)}; then run again"
        raise UnusableDisk(f"{title}: its data disk cannot be checked", "sudo wants a password", cure)
    fstab = (get_text(shell, FSTAB) or "") if compared.exit_code == 0 else ""
    if compared.exit_code == 0 and are_mounted(shell, DATA, *folders_in(fstab)):
        remove_misplaced_mounts(shell, fstab)
        if not has_disk_by_uuid(fstab):
            _put_uuid_into_fstab(shell, title, mounted_devices(shell)[DATA])
            _do(root, title, ["systemctl", "daemon-reload"])
        return Use.IN_USE
    if root.run(["systemctl", "is-active", SWITCH]).stdout.strip() in ("active", "activating"):
        raise BeingMoved(f"{title}: k3s is stopped while its data gets a disk of its own", "", "run again later")
    _mount_disk(shell, title, may_format=may_format)
    is_in_use = root.run(["ls", DATA_ID]).exit_code == 0
    if not is_in_use and not are_mounted(shell, FOLDERS[0]):  # else all are copied, the last ones maybe not mounted
        if (rebuild and rebuild.copies_data) or unit_states(shell, title):
            return Use.NOT_YET
        _do(root, title, ["rm", "-rf", *(f"{DATA}{folder}" for folder in FOLDERS)])  # of a move that was given up
        there = [folder for folder in FOLDERS if root.run(["ls", "-A", folder]).stdout.strip()]
        _do(root, title, *copying(there), timeout_s=COPY_TIMEOUT_S)
    has_run_here = is_in_use and root.run(["cmp", "-s", SYSTEM_ID, DATA_ID]).exit_code == 0
    if is_in_use and not has_run_here:
        if rebuild and rebuild.copies_folders:
            return Use.NOT_YET
        put_short_files(root, SCRIPTS)
        _do(root, title, *restore_commands(only_credentials=True))  # the user's mounts need them
        restore_belongings(shell, install)
    _mount_folders(shell, title)
    if has_run_here:
        return Use.FOUND_LATE
    if is_in_use:
        _restore_system_files(root, title)
    put_short_files(root, {**K3S_FILES, SYSTEM_ID: uuid4().hex})
    _do(root, title, *USE_IN_THIS_SYSTEM, ["sh", BEFORE_K3S], ["systemctl", "daemon-reload"])
    return Use.NEW_SYSTEM if is_in_use else Use.IN_USE


def _mount_folders(shell: Shell, title: str) -> None:
    before = remove_misplaced_mounts(shell, get_text(shell, FSTAB) or "")
    if folders := [folder for folder in folders_in(before) if not are_mounted(shell, folder)]:
        if (text := with_folders(before)) != before:
            write_fstab(shell, text)
        _do(Sudo(shell), title, *mounting(folders))
        _check_mounted(shell, title, *folders)


def _mount_disk(shell: Shell, title: str, *, may_format: bool) -> None:
    """Mount the disk at DATA. One without a file system is formatted if it `may_format`. Raises NodeFailed."""
    if device := mounted_devices(shell).get(DATA):
        _put_uuid_into_fstab(shell, title, device)
        return
    root = Sudo(shell)
    device = _find_disk(shell, title)
    found = root.run(["blkid", "-p", "-o", "value", "-s", "TYPE", device]).stdout.strip()
    if not found and may_format:
        _do(root, title, ["mkfs.ext4", "-q", "-L", SERIAL, device], timeout_s=FORMAT_TIMEOUT_S)
    elif found != "ext4":
        why = f"it holds {found or 'no file system that can be read'}"
        format_it = f"{shell.login} sudo mkfs.ext4 -L {SERIAL} {device}"
        cure = f"restore the VM from a backup; or, only if nothing was ever on that disk: {format_it}; then run again"
        raise UnusableDisk(f"{title}: its data disk cannot be used", why, cure)
    _put_uuid_into_fstab(shell, title, device)
    _do(root, title, ["mkdir", "-p", DATA], ["systemctl", "daemon-reload"])
    mounted = root.run(["mount", DATA], timeout_s=STEP_TIMEOUT_S)
    _check_mounted(shell, title, DATA, why=mounted.stderr.strip()[-300:])  # it fails if systemd was quicker
    _do(root, title, ["chmod", "700", DATA])  # there are host keys and tokens in it


def _find_disk(shell: Shell, title: str) -> str:
    """The device of the disk with homelab's serial. Its names in /dev/disk/by-id depend on the release of Proxmox."""
    root = Sudo(shell)
    found = list[str]()
    for look in range(LOOKS):
        if look:
            root.run(["sleep", "1"])
        listed = root.run(["lsblk", "-dnpo", "NAME,SERIAL"])
        if listed.exit_code:
            raise _unusable(shell, title, listed.stderr.strip()[-300:] or f"lsblk: exit code {listed.exit_code}")
        rows = [line.split() for line in listed.stdout.splitlines()]
        if found := [row[0] for row in rows if row[1:] == [SERIAL]]:
            break
    if not found:
        cure = f"{shell.login} sudo reboot; then run again"
        why = f"no disk in it has the serial {SERIAL}"
        raise UnusableDisk(f"{title}: the VM does not see its data disk", why, cure)
    if len(found) > 1:
        cure = "in Proxmox, unplug the one that the VM's notes do not name as its data disk; then run again"
        raise UnusableDisk(f"{title} has several data disks", f"{' and '.join(found)} have the serial {SERIAL}", cure)
    return found[0]


def _put_uuid_into_fstab(shell: Shell, title: str, device: str) -> None:
    """Have the system mount this disk by the UUID of its file system, which no release of Proxmox changes.

    The script that k3s runs first may name the disk too. fstab is written last, since it tells that both are done.
    """
    root = Sudo(shell)
    uuid = root.run(["blkid", "-p", "-o", "value", "-s", "UUID", device]).stdout.strip()
    if not uuid:
        raise _unusable(shell, title, f"blkid tells no UUID of {device}")
    before = get_text(shell, FSTAB) or ""
    if (text := with_disk(before, uuid)) != before:
        put_short_files(root, SCRIPTS)
        _do(root, title, ["sync", *SCRIPTS])
        write_fstab(shell, text)


def copying(folders: Sequence[str], below: str = "") -> list[list[str]]:
    """The commands that copy folders to the disk; repeated, they copy only what has changed.

    They are those of another system if that is mounted `below` a folder.
    """
    if not folders:
        return []
    # -x: what is mounted below them, such as the volumes of pods, is not on the system disk
    copies = (["rsync", "-aHAXSx", "--numeric-ids", "--delete", f"{below}{one}/", f"{DATA}{one}/"] for one in folders)
    return [["mkdir", "-p", *(f"{DATA}{one}" for one in folders)], *copies]


def mounting(folders: Sequence[str]) -> list[list[str]]:
    """The commands that mount folders of the disk, which are in fstab, where k3s looks for them.

    By systemd, which may be about to do it: `mount` would mount them a second time.
    """
    places = ["mkdir", "-p", *folders, *(f"{DATA}{one}" for one in folders)]
    return [places, ["systemctl", "daemon-reload"], ["systemctl", "start", *folders]]


def _restore_system_files(root: Sudo, title: str) -> None:
    """Give this system what the last one had beside the disk, in place of anything that it has of k3s itself."""
    if root.run(["ls", ARCHIVE]).exit_code == 0:  # else k3s has never run
        _do(root, title, ["rm", "-rf", *UNIT_FILES], *restore_commands())
    if root.run(["ls", f"{DATA}{DATA_FOLDER}"]).exit_code:  # its uninstall script deletes that, and knows no copies
        _do(root, title, ["rm", "-rf", *UNIT_FILES])
    elif root.run(["ls", f"{DATA}/k3s"]).exit_code == 0:
        _do(root, title, ["cp", "-p", f"{DATA}/k3s", f"{BINARY}.new"], ["mv", f"{BINARY}.new", BINARY])
    _do(root, title, ["systemctl", "daemon-reload"], ["systemctl", "restart", "ssh"])


def start_k3s(shell: MountedShell, title: str) -> bool:
    """Start k3s if it is enabled and did not come up with the VM; does not wait for it. Raises NodeFailed.

    It does not come up in a new system, or if the data disk was not found at the boot. What somebody has stopped since
    then stays off. Returns whether it was off; where it waits for the disk, systemd starts it as soon as that is found.
    """
    root = Sudo(shell)
    was_off = False
    for unit, state in unit_states(shell, title).items():
        started_as = root.run(["systemctl", "show", "-p", "InvocationID", "--value", f"{unit}.service"])
        was_stopped = state == "inactive" and (started_as.exit_code or started_as.stdout.strip())
        was_stopped = was_stopped and not is_stopped_for_shutdown(shell)
        if state == "active" or was_stopped or root.run(["systemctl", "is-enabled", f"{unit}.service"]).exit_code:
            continue
        _do(root, title, ["systemctl", "start", "--no-block", unit])
        was_off = was_off or state != "activating"  # else it waits for other servers, or tries again by itself
    return was_off


def leave_k3s(shell: MountedShell, title: str) -> None:
    """Make the VM, which has left the cluster, ready to join anew in any role. Its volumes stay."""
    for unit in unit_states(shell, title):
        remove_service(shell, unit)
    if Sudo(shell).run(["ls", ETCD_NAME_FILE]).exit_code == 0:
        forget_etcd(shell)


# --- steps ------------------------------------------------------------------------------------------------------------


def are_mounted(shell: Shell, *places: str) -> bool:
    """Are these places on the data disk, and not on one that a person has mounted there?"""
    devices = mounted_devices(shell)
    return DATA in devices and all(devices.get(place) == devices[DATA] for place in places)


def _check_mounted(shell: Shell, title: str, *places: str, why: str = "") -> None:
    """Because of `nofail`, mount says nothing if it could not do it."""
    if not are_mounted(shell, *places):
        raise _unusable(shell, title, why or f"{' and '.join(places)} cannot be mounted from it")


def _do(root: Sudo, title: str, *commands: Sequence[str], timeout_s: float = STEP_TIMEOUT_S) -> None:
    """Run commands in the VM, one after the other. Raises NodeFailed at the first that fails."""
    for words in commands:
        result = root.run(words, timeout_s=timeout_s)
        if result.exit_code:
            why = result.stderr.strip()[-300:] or f"{words[0]}: exit code {result.exit_code}"
            raise _unusable(root.shell, title, why)


def _unusable(shell: Shell, title: str, why: str) -> UnusableDisk:
    cure = f"look at it: {shell.login} 'lsblk -f; sudo dmesg | tail'; then run again"
    return UnusableDisk(f"{title}: its data disk cannot be used", why, cure)
