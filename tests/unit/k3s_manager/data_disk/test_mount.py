"""A data disk that cannot be identified or checked is never formatted."""

import pytest

from homelab.clients.ssh.checked import CheckFailed
from homelab.errors import BeingMoved, UnusableDisk
from homelab.k3s_manager.data_disk.mount import mount_data_disk
from support.fake_shell import FakeShell, done

NEW_VM = {
    "cmp": done(stderr="cmp: system-id: No such file or directory", exit_code=2),
    "systemctl": done("inactive\n"),
    "lsblk": done("/dev/sda\n/dev/sdb homelab-data\n"),
}


def guest(**answers):
    """A VM in which each program has a fixed result."""
    results = NEW_VM | answers
    return FakeShell(lambda line, _: results.get(line.removeprefix("sudo -n ").split()[0], done()))


@pytest.mark.parametrize(
    ("answers", "error", "why"),
    [
        ({"lsblk": done("/dev/sda\n/dev/sdb photos\n")}, UnusableDisk, "does not detect its data disk"),
        ({"cmp": done(stderr="cmp: system-id: Input/output error", exit_code=2)}, CheckFailed, "Input/output error"),
        ({"systemctl": done("activating\n")}, BeingMoved, "while its data is moved"),
    ],
)
def test_nothing_is_formatted_in_an_unclear_state(answers, error, why):
    shell = guest(**answers)

    with pytest.raises(error, match=why):
        mount_data_disk(shell, "VM", may_format=True, rebuild=None)

    assert not [line for line in shell.commands if "mkfs" in line]


def test_file_system_without_a_uuid_is_not_written_to_fstab():
    shell = guest()

    with pytest.raises(UnusableDisk, match="no UUID for /dev/sdb"):
        mount_data_disk(shell, "VM", may_format=True, rebuild=None)

    assert not [line for line in shell.commands if "fstab" in line]
