"""Which of the user's fstab entries are unsafe on a new OS."""

import pytest

from homelab.clients.ssh.files import SudoRunner
from homelab.guest.storage.fstab import parse_fstab
from homelab.guest.user_data.mounts import check_mounts
from support.fake_shell import FakeShell, done


@pytest.mark.parametrize(
    ("entry", "obstacle"),
    [
        ("/dev/sdb1 /srv ext4 defaults 0 2", "/dev/sdb1 may now be a different disk"),
        ("/dev/vdc /srv xfs defaults 0 2", "/dev/vdc may now be a different disk"),
        ("LABEL=k3s /var/lib/rancher ext4 defaults 0 2", "that directory is on the data disk"),
    ],
)
def test_entry_that_could_mount_the_wrong_data_is_disabled(entry, obstacle):
    (mount,) = check_mounts(SudoRunner(FakeShell(lambda *_: done())), parse_fstab(entry))

    assert mount.obstacle == obstacle
