"""Mounts that would hide the user's data on a new OS."""

from unittest.mock import Mock

import pytest

from homelab.clients.ssh.files import get_text
from homelab.guest.storage.fstab import DATA_MOUNT, FSTAB, user_mounts
from homelab.guest.user_data.fstab_merge import SavedFstab, ScriptFstab
from homelab.guest.user_data.restore import RestoredUserData
from homelab.guest.user_data.restore_mounts import MountRestorer
from homelab.guest.user_data.save import USER_DATA_DIR
from support.fake_shell import FileShell, done


@pytest.mark.parametrize(
    ("place", "files_in", "is_occupied"),
    [
        ("/var/lib", "", True),
        ("/var/lib/rancher", "", True),
        ("/var/lib/rancher/k3s/storage", DATA_MOUNT, True),
        ("/var/lib/rancher/k3s/storage", "", False),
        ("/home/ann/media", USER_DATA_DIR, True),
        ("/home/ann/media", "", False),
    ],
)
def test_new_mount_of_the_setup_script_is_commented_out_if_it_would_hide_saved_files(place, files_in, is_occupied):
    def respond(line, _typed):
        if "lsblk" in line or "systemctl" in line or "/proc/mounts" in line:
            return done()
        return None

    shell = FileShell(respond)
    fstab = f"tmpfs {place} tmpfs defaults 0 0\n"
    shell.files.provide(FSTAB, fstab.encode())
    if files_in:
        shell.files.provide(f"{files_in}{place}/photo", b"mine")
    restorer = MountRestorer(shell, SavedFstab(), ScriptFstab("", fstab), is_rollback=False)

    restorer.write(Mock())
    result = restorer.mount(RestoredUserData())

    in_use = [entry.place for entry in user_mounts(get_text(shell, FSTAB))]
    assert (result.occupied, in_use) == (((place,), []) if is_occupied else ((), [place]))


def test_mount_that_the_previous_os_had_above_a_directory_of_k3s_is_not_taken_for_a_new_one():
    saved = SavedFstab("tmpfs /var/lib tmpfs defaults 0 0\n")
    restorer = MountRestorer(FileShell(), saved, None, is_rollback=False)

    assert restorer.mount(RestoredUserData()).occupied == ()
