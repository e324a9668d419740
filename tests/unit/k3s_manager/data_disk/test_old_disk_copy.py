"""What is copied from a mounted old OS disk, and what prevents the copy."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.guest.files.record_pod_mounts import POD_MOUNTS_FILE
from homelab.guest.storage.fstab import FSTAB, with_host_paths
from homelab.k3s_manager.data_disk import old_disk
from homelab.k3s_manager.data_disk.old_disk import OLD_ROOT
from support.fake_shell import done
from unit.builders import NOW
from unit.k3s_manager.data_disk.machines import DISK_FSTAB, machine

OLD_FSTAB = f"{OLD_ROOT}{FSTAB}"
NOTHING_TOO_LARGE = {"python3": done("[]")}


def test_k3s_data_that_the_old_os_mounts_from_another_disk_is_not_taken_for_empty():
    shell = machine({OLD_FSTAB: "/dev/sdc /var/lib/rancher ext4 defaults 0 2\n"})

    with pytest.raises(NodeFailed, match="the old OS mounts /var/lib/rancher from another disk"):
        old_disk.read_contents(shell, [])


@pytest.mark.parametrize(
    ("fstab", "why"),
    [
        ("", "/etc/fstab of the old OS has no entry for the data disk"),
        (with_host_paths(DISK_FSTAB, ["/opt/app/db"]), "part of /opt/app is already on the data disk"),
    ],
    ids=["lost-fstab", "parent-of-a-moved-directory"],
)
def test_old_disk_is_not_copied_if_that_may_overwrite_newer_data(fstab, why):
    shell = machine({OLD_FSTAB: fstab, f"{OLD_ROOT}/opt/app/db/table": "outdated"}, NOTHING_TOO_LARGE)

    with pytest.raises(NodeFailed, match=why):
        old_disk.read_contents_outside_data_disk(shell, ["/opt/app"], already_moved=[])


@pytest.mark.parametrize("saved", ['["/opt/a', "null"], ids=["truncated", "not-a-list"])
def test_directories_are_still_guessed_if_the_saved_pod_mounts_are_damaged(saved):
    shell = machine({POD_MOUNTS_FILE: saved, f"{OLD_ROOT}/data/photo": "only copy"}, NOTHING_TOO_LARGE)

    assert old_disk.read_contents(shell, None).host_paths == ("/data",)


def test_copy_can_be_committed_although_the_scan_of_the_old_os_fails(caplog):
    shell = machine(answers={"python3": done(stderr="OSError: Input/output error", exit_code=1)})

    old_disk.copy(shell, Mock(), old_disk.OldDiskContents((), (), (), 0, "", ""), NOW, None)
    old_disk.commit_copy(shell)

    assert old_disk.is_copied(shell)
    assert "cannot scan the OS disk: OSError: Input/output error" in caplog.text
