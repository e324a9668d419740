"""Finding the root partition on an old OS disk that has just been plugged in."""

from __future__ import annotations

import pytest

from homelab.clients.ssh.checked import CheckFailed
from homelab.clients.ssh.shell import CommandResult
from homelab.errors import NodeFailed
from homelab.k3s_manager.data_disk import old_disk
from support.fake_shell import FakeShell, done

WITHOUT_ROOT = "/dev/sdc \n/dev/sdc1 \n/dev/sdc14 \n/dev/sdc15 vfat\n/dev/sdc16 ext4\n"
"""What lsblk prints while udev has found nothing on the root partition."""
COMPLETE = WITHOUT_ROOT.replace("sdc1 ", "sdc1 ext4")
MISSING = done(stderr="ls: cannot access '/x': No such file or directory\n", exit_code=2)


def guest(*listings: str, elsewhere: CommandResult = MISSING) -> FakeShell:
    """A guest that returns these partition lists in turn. Only /dev/sdc1 has the k3s data."""
    left = list(listings)

    def respond(line: str, _typed: bytes) -> CommandResult:
        if "NAME,SERIAL" in line:
            return done("/dev/sda \n/dev/sdc homelab-old\n")
        if "NAME,FSTYPE" in line:
            return done(left.pop(0) if left[1:] else left[0])
        return elsewhere if " ls " in line and mounted(shell)[-1] != "/dev/sdc1" else done()

    shell = FakeShell(respond)
    return shell


def mounted(shell: FakeShell) -> list[str]:
    return [line.split()[-2] for line in shell.commands if " mount " in line]


def test_root_partition_that_udev_knows_later_than_boot_is_waited_for() -> None:
    shell = guest(WITHOUT_ROOT, WITHOUT_ROOT, COMPLETE)
    old_disk.mount(shell)
    assert mounted(shell) == ["/dev/sdc16", "/dev/sdc1"]


def test_disk_whose_root_partition_never_shows_a_file_system_is_unreadable() -> None:
    with pytest.raises(NodeFailed, match="/dev/sdc15 contains vfat; /dev/sdc16 does not contain /var/lib/rancher"):
        old_disk.mount(guest(WITHOUT_ROOT))


@pytest.mark.parametrize(
    ("answer", "error"),
    [
        (done(stderr="ls: cannot access '/x': Input/output error", exit_code=2), NodeFailed),
        (done(exit_code=137), CheckFailed),
    ],
)
def test_read_error_means_a_damaged_disk_but_a_killed_check_does_not(answer, error) -> None:
    with pytest.raises(error):
        old_disk.mount(guest(WITHOUT_ROOT, elsewhere=answer))


def test_nothing_is_mounted_if_the_old_disk_never_appears() -> None:
    shell = FakeShell(lambda *_: done("/dev/sda \n/dev/sdb homelab-data\n"))

    with pytest.raises(NodeFailed, match="the VM detects no file system on that disk"):
        old_disk.mount(shell)

    assert mounted(shell) == []
