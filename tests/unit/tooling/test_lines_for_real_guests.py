"""A command counts as tried in a real guest if tests/real/lines.txt has its program, subcommand and options."""

import pytest

from real.lines import untried


@pytest.mark.parametrize(
    ("command", "missing"),
    [
        ("lsblk -dnpo NAME,SERIAL", []),
        ("lsblk -dJ", ["lsblk -J"]),
        ("systemctl soft-reboot --when=now", ["systemctl --when", "systemctl soft-reboot"]),
        ("sudo -n env LC_ALL=C /usr/sbin/wipefs -a /dev/sdb", ["wipefs", "wipefs -a"]),
        ("find /home -nouser -delete", ["find -nouser"]),
        ("sudo -n k3s kubectl top nodes --use-protocol-buffers", []),
    ],
)
def test_command_missing_from_the_list_is_named(command, missing):
    assert untried([command.split()]) == missing
