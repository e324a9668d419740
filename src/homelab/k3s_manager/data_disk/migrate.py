"""Moves the k3s data of a VM that runs from its system disk to a data disk."""

from __future__ import annotations

import posixpath
import shlex
import uuid
from collections.abc import Callable, Collection, Sequence

from homelab.clients.ssh.files import Sudo, get_text, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.errors import HomelabError, NodeFailed
from homelab.guest.fstab import DATA, FSTAB, SYSTEM_ID, with_folders, with_host_paths
from homelab.guest.mounts import mounted_devices, write_fstab
from homelab.guest.user_data.system_files import K3S_FILES
from homelab.k3s_manager.data_disk.mount import SWITCH, USE_IN_THIS_SYSTEM, are_mounted, copying, mounting
from homelab.k3s_manager.service.install import service_log, time_in, unit_states
from homelab.k3s_manager.service.known_errors import last_log_line
from homelab.k3s_manager.service.stop import KILLALL, stopping
from homelab.model import GIB, MIB
from homelab.planning.data_disk import FOLDERS
from homelab.runtime.clock import Clock, Pace, Wait, duration, wait_for

JOB = "homelab-data-disk"
"""A unit of systemd, which goes on if homelab is killed; the next call waits for it."""
JOB_FILE = "/var/lib/homelab/data-disk.sh"
RESULT_FILE = "/var/lib/homelab/data-disk.result"
NEW_FSTAB = f"{FSTAB}.homelab"
PREVIOUS_FSTAB = f"{FSTAB}.homelab-previous"
"""Exists while directories of pods are switched over, so that a failure can be undone."""
TO_DISK = (["sync", "-f", DATA], ["sync", NEW_FSTAB], ["mv", NEW_FSTAB, FSTAB])
"""First all data, then its use."""
STAGED = "/var/lib/homelab/new"
"""Where the files of k3s wait until it uses the disk. In their places, they would keep it from starting without it."""
VANISHED = "24"
"""What rsync ends with if files went away while it copied, as they do below a k3s that runs."""
TRIAL_MIB = 256
PACE = Pace(first_s=1.0, longest_s=10.0)
LONGEST_S = 24 * 3600
SILENT_S = 600
"""So long a VM may not answer while it copies; the copy itself goes on without a connection."""
UP_TIMEOUT_S = 600


def used_bytes(shell: Shell, folders: Sequence[str] = FOLDERS) -> int:
    """How much the VM has in the folders that will be on the data disk. Raises HomelabError."""
    found = Sudo(shell).run(["du", "-sxB1", *folders], timeout_s=600)  # a folder that is missing is an error to it
    sizes = [line.partition("\t")[0] for line in found.stdout.splitlines()]
    is_unknown = not sizes and "No such file" not in found.stderr
    if is_unknown or found.is_inconclusive or not all(size.isdigit() for size in sizes):
        why = (found.stderr or found.stdout).strip()[-200:] or f"du: exit code {found.exit_code}"
        raise NodeFailed(f"{shell.where}: the size of k3s' data is unknown", why, "run again")
    return sum(map(int, sizes))


def check_folders(shell: Shell, title: str) -> None:
    """Raise NodeFailed if a person has put one of the folders elsewhere, so that it cannot be mounted."""
    devices = mounted_devices(shell)
    mounted = [] if are_mounted(shell, FOLDERS[0]) else [one for one in FOLDERS if one in devices]
    kinds = shell.run(["stat", "-c", "%n %F", *FOLDERS]).stdout.splitlines()
    links = [line.partition(" ")[0] for line in kinds if line.endswith("symbolic link")]
    if mounted or links:
        where = [f"{one} is mounted from {devices[one]}" for one in mounted] + [f"{one} is a link" for one in links]
        cure = "leave the VM as it is, or have that folder on its system disk first"
        raise NodeFailed(f"{title} gets no data disk", "; ".join(where), cure)


class Mover:
    """One VM's move. Each step can be repeated, so that the same command goes on after it was killed."""

    def __init__(self, shell: Shell, title: str, clock: Clock, say: Callable[[str], None]) -> None:
        self._shell = shell
        self._root = Sudo(shell)
        self._title = title
        self._clock = clock
        self._say = say
        self._not_copied_bytes = 0
        """What the data disk held before the copy, and is no part of its progress."""

    def move(self, total_bytes: int) -> None:
        """Copy while k3s runs, then once more what has changed while it is stopped, and have it use the copy.

        If that fails, k3s goes on with the data on the system disk, where it stays in any case. Raises HomelabError.
        """
        units = list(unit_states(self._shell, self._title))
        self._check_pods_can_stop(units)
        if not are_mounted(self._shell, FOLDERS[0]):  # else an earlier call was killed, and its last job has ended
            self._copy(units, total_bytes)
        for unit in units:
            self._wait_until_up(unit)

    def _copy(self, units: Sequence[str], total_bytes: int) -> None:
        staged = {f"{STAGED}{path}": text for path, text in K3S_FILES.items()}
        put_short_files(self._root, {**staged, SYSTEM_ID: uuid.uuid4().hex})
        self._say(self._forecast(total_bytes))
        self._copy_first(FOLDERS, total_bytes)
        self._say(f"{self._title}: k3s and its pods are stopped while the rest is copied")
        write_fstab(self._shell, with_folders(get_text(self._shell, FSTAB) or ""), NEW_FSTAB)
        folders = ["mkdir", "-p", *sorted({posixpath.dirname(path) for path in K3S_FILES})]
        files = [folders, *(["cp", f"{STAGED}{path}", path] for path in K3S_FILES)]
        self._switch(units, [*copying(FOLDERS), *TO_DISK, *files, *mounting(FOLDERS), *USE_IN_THIS_SYSTEM])

    def move_host_paths(self, folders: Sequence[str]) -> None:
        """Bring further folders to the data disk that k3s uses, in the same two steps.

        If one cannot be mounted, all stay on the OS disk and k3s starts as before. Raises HomelabError.
        """
        units = list(unit_states(self._shell, self._title))
        self._check_pods_can_stop(units)
        self._say(f"{self._title}: moving {', '.join(folders)} to its data disk; k3s stops only at the end")
        self._copy_first(folders, 0)
        fstab = get_text(self._shell, FSTAB) or ""
        write_fstab(self._shell, fstab, PREVIOUS_FSTAB)
        write_fstab(self._shell, with_host_paths(fstab, folders), NEW_FSTAB)
        undo = [f"ls {PREVIOUS_FSTAB} >/dev/null 2>&1 && umount {shlex.quote(one)} 2>/dev/null" for one in folders]
        undo.append(f"mv {PREVIOUS_FSTAB} {FSTAB} 2>/dev/null && sync -f {FSTAB} && systemctl daemon-reload")
        undo.append(f"rm -f {NEW_FSTAB}")
        self._switch(units, [*copying(folders), *TO_DISK, *mounting(folders), ["rm", PREVIOUS_FSTAB]], undo)

    def run_all(self, lines: list[str], total_bytes: int) -> None:
        """Run command lines that copy so much to the data disk. Raises HomelabError if any of them fails."""
        self._not_copied_bytes += self._used_on_disk()
        self._check(self._run(lines, total_bytes), {"0"})

    def wait_for_switch(self) -> None:
        """Wait until the one has ended that an earlier run began. Raises HomelabError."""
        self._wait(0, SWITCH)

    def _check_pods_can_stop(self, units: Sequence[str]) -> None:
        if units and self._root.run(["ls", KILLALL]).exit_code:
            why = f"{KILLALL} is missing, by which pods are stopped"
            raise self._failed(why, "run the install script of k3s in the VM again")

    def _copy_first(self, folders: Sequence[str], total_bytes: int) -> None:
        """While k3s runs."""
        codes = self._run([shlex.join(words) for words in (["mkdir", "-p", *folders], *copying(folders))], total_bytes)
        self._check(codes, {"0", VANISHED})

    def _switch(self, units: Sequence[str], commands: Sequence[Sequence[str]], cleanup: Sequence[str] = ()) -> None:
        """Run the commands, up to the first that fails, while k3s and its pods are stopped.

        The shell lines in `cleanup` run afterwards in any case, before k3s starts.
        """
        stop = [shlex.join(words) for words in stopping(units)]
        codes = self._run([*stop, " && ".join(map(shlex.join, commands)), *cleanup], 0, units, SWITCH)
        self._check(codes[len(stop) : len(stop) + 1], {"0"}, SWITCH)

    def _forecast(self, total_bytes: int) -> str:
        """Measured by writing: a copy is never faster than that."""
        began = self._clock.now()
        file = f"{DATA}/trial"
        trial = ["dd", "if=/dev/zero", f"of={file}", "bs=1M", f"count={TRIAL_MIB}", "conv=fsync", "status=none"]
        result = self._root.run(trial, timeout_s=600)
        took_s = max(self._clock.now() - began, 0.1)
        self._root.run(["rm", "-f", file])
        if result.exit_code:
            raise self._failed(result.stderr.strip()[-300:])
        left = duration(max(total_bytes / (TRIAL_MIB << 20) * took_s, 1))
        size = f"{total_bytes / GIB:.1f} GiB"
        return f"{self._title}: copying {size} takes {left} or more; k3s goes on meanwhile, and stops only at the end"

    def _run(self, lines: list[str], total_bytes: int, units: Sequence[str] = (), job: str = JOB) -> list[str]:
        """Run lines in the VM, whatever becomes of this run, then start `units`. Returns the exit code of each line.

        A job that an earlier run began is waited for first.
        """
        self._wait(total_bytes)
        text = [f"rm -f {RESULT_FILE} {RESULT_FILE}.new"]
        for line in lines:
            text += [line, f"echo $? >> {RESULT_FILE}.new"]
        text += [*(f"systemctl start --no-block {unit}" for unit in units), f"mv {RESULT_FILE}.new {RESULT_FILE}"]
        put_short_files(self._root, {JOB_FILE: "\n".join([*text, ""])})
        begun = self._root.run(["systemd-run", f"--unit={job}", "--collect", "sh", JOB_FILE])
        if begun.exit_code:
            raise self._failed(begun.stderr.strip()[-300:])
        self._wait(total_bytes, job)
        return self._root.run(["cat", RESULT_FILE]).stdout.split()

    def _check(self, codes: Sequence[str], allowed: Collection[str], job: str = JOB) -> None:
        """Raise NodeFailed with the last words of a job that did not end well."""
        if not codes or not set(codes) <= set(allowed):
            log = self._root.run(["journalctl", "-u", job, "-n", "5", "-o", "cat", "--no-pager"]).stdout
            raise self._failed(" | ".join(log.strip().splitlines())[-300:] or "the copy was interrupted")

    def _wait(self, total_bytes: int, job: str = JOB) -> None:
        began = self._clock.now()
        before = self._used_on_disk() if total_bytes else 0
        answered_at = began

        def is_running() -> bool:
            nonlocal answered_at
            try:
                state = self._root.run(["systemctl", "is-active", job]).stdout.strip()
            except HomelabError as error:
                if self._clock.now() < answered_at + SILENT_S:
                    return True
                cure = "see in Proxmox whether it is off, or paused by a full storage; then run the same command again"
                raise NodeFailed(f"{self._title} has stopped answering during the copy", str(error), cure) from error
            answered_at = self._clock.now()
            if state in ("active", "activating") and total_bytes:
                self._say(self._progress(total_bytes, before, self._clock.now() - began))
            return state in ("active", "activating")

        cure = f"look at it: {self._shell.login} systemctl status {job}; then run again"
        wait_for(is_running, lambda busy: not busy, Wait(f"{self._title}: copying", LONGEST_S, self._clock, cure, PACE))

    def _wait_until_up(self, unit: str) -> None:
        """systemd calls k3s active as soon as it says that it is up."""
        began = time_in(self._shell)

        def state() -> str:
            try:
                return self._root.run(["systemctl", "is-active", unit]).stdout.strip()
            except HomelabError as error:
                return str(error)

        cure = f"{self._shell.login} journalctl -u {unit} -n 50; then run again"
        wait = Wait(f"{self._title}: {unit} does not start on its data disk", UP_TIMEOUT_S, self._clock, cure, PACE)
        wait_for(
            state,
            lambda seen: seen == "active",
            wait,
            lambda seen: last_log_line(service_log(self._shell, unit, began)) or seen,
        )

    def _progress(self, total_bytes: int, before: int, seconds: float) -> str:
        done = self._used_on_disk()
        unit, name = (GIB, "GiB") if total_bytes >= GIB else (MIB, "MiB")
        text = f"{self._title}: {min(done, total_bytes) / unit:.1f} of {total_bytes / unit:.1f} {name} copied"
        if seconds < PACE.longest_s or done <= before:
            return text
        return f"{text}, {duration(max(total_bytes - done, 0) / (done - before) * seconds)} left"

    def _used_on_disk(self) -> int:
        used = self._root.run(["df", "-B1", "--output=used", DATA]).stdout.split()[-1:]
        return max(int(used[0]) - self._not_copied_bytes, 0) if used and used[0].isdigit() else 0

    def _failed(self, why: str, cure: str = "run again") -> NodeFailed:
        return NodeFailed(f"{self._title}: its k3s data cannot be moved", f"{why}; it stays where it is", cure)
