"""A fake VM with a data disk, whose files are emulated."""

from collections.abc import Callable, Mapping, Sequence

from homelab.clients.ssh.shell import CommandResult
from homelab.guest.storage.fstab import DATA_MOUNT, FSTAB, with_data_disk
from support.fake_shell import FileShell, done

DISK_UUID = "5d1c0c52-8f0b-4a53-9d52-0b6a3c1e7f10"
DISK_FSTAB = with_data_disk("", DISK_UUID)
NAS_ENTRY = "nas:/photos /mnt/photos nfs defaults 0 0\n"
USUAL_ANSWERS = {
    "systemctl is-active": done("inactive\n", exit_code=3),
    "systemctl": done(),
    "blkid": done(f"{DISK_UUID}\n"),
    "lsblk": done(),
    "sync -f": done(),
    f"chmod 700 {DATA_MOUNT}": done(),
    "grep -rahF": done(exit_code=1),
    "du -sxB1": done("4096\t/directory\n"),
    "df -B1": done("1B-blocks Used\n1000000 0\n"),
}
Answer = CommandResult | Callable[[], CommandResult]


def list_mounts(*directories: str) -> str:
    """Return /proc/mounts of a VM that has mounted its data disk, and these directories from it."""
    return "".join(f"/dev/sdb {path} ext4 rw 0 0\n" for path in (DATA_MOUNT, *directories))


def machine(
    texts: Mapping[str, str] = {}, answers: Mapping[str, Answer] = {}, *, mounted: Sequence[str] = ()
) -> FileShell:
    """Return a VM with a mounted data disk and these files. `answers` is keyed by a part of the command."""

    def respond(line: str, _: bytes) -> CommandResult | None:
        answer = next((answer for part, answer in (*answers.items(), *USUAL_ANSWERS.items()) if part in line), None)
        return answer() if callable(answer) else answer

    shell = FileShell(respond)
    for path, text in {FSTAB: DISK_FSTAB, "/proc/mounts": list_mounts(*mounted), **texts}.items():
        shell.files.provide(path, text.encode())
    return shell
