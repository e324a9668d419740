"""What an OS keeps when it takes over a data disk."""

import shlex
from unittest.mock import Mock

import pytest

from homelab.errors import UnusableDisk
from homelab.guest.files.k3s_files import ARCHIVE
from homelab.guest.storage.fstab import DATA_ID, DATA_MOUNT, FSTAB, SYSTEM_ID, with_data_directories
from homelab.guest.user_data.system_files import BEFORE_K3S, restore_commands
from homelab.k3s_manager.data_disk import takeover
from homelab.k3s_manager.data_disk.takeover import take_over
from homelab.k3s_manager.service.download import BINARY
from homelab.model import TAG_UNFINISHED
from homelab.planning.specification.data_disk import MOUNTED_DIRS
from support.clock import SteppingClock
from support.fake_shell import done
from unit.builders import NODE, vm
from unit.k3s_manager.data_disk.machines import DISK_FSTAB, machine
from unit.vm_manager.one_vm import REBUILD, noted

VOLUME = f"{DATA_MOUNT}/var/lib/rancher/k3s/storage/photo"
UNIT = "/etc/systemd/system/k3s.service"


def taken_over(texts, found=None, *, is_first_os):
    """Return a VM with these files after a takeover, before which its directories were already mounted."""
    programs = {"python3": done("{}"), "tar -xPf /": done(), f"sh {BEFORE_K3S}": done()}
    shell = machine({FSTAB: with_data_directories(DISK_FSTAB), **texts}, programs, mounted=MOUNTED_DIRS)
    take_over(shell, found or vm(), NODE.vm_name, Mock(), SteppingClock(), is_first_os=is_first_os)
    assert shell.files.read(DATA_ID) == shell.files.read(SYSTEM_ID)
    return shell


def test_repeated_first_takeover_keeps_the_data_that_is_already_mounted():
    shell = taken_over({VOLUME: "only copy"}, is_first_os=True)

    assert shell.files.read(VOLUME) == b"only copy"


def test_os_keeps_its_own_k3s_if_the_previous_one_has_saved_none():
    shell = taken_over({VOLUME: "data", UNIT: "own unit", BINARY: "own binary"}, is_first_os=False)

    assert (shell.files.read(UNIT), shell.files.read(BINARY)) == (b"own unit", b"own binary")


def test_new_os_gets_the_saved_system_files_and_the_k3s_release_that_wrote_the_data():
    saved = {VOLUME: "data", ARCHIVE: "", f"{DATA_MOUNT}/k3s": "saved binary"}

    shell = taken_over({**saved, BINARY: "own binary"}, is_first_os=False)

    assert shell.files.read(BINARY) == b"saved binary"
    assert all(f"sudo -n {shlex.join(argv)}" in shell.commands for argv in restore_commands("all"))


def test_directories_are_not_mounted_over_files_that_could_not_be_copied():
    answers = {"--delete": done(stderr="No space left on device", exit_code=11), "rsync": done()}
    shell = machine({"/var/lib/longhorn/replica": "only copy"}, answers)

    with pytest.raises(UnusableDisk, match="No space left"):
        take_over(shell, vm(), NODE.vm_name, Mock(), SteppingClock(), is_first_os=True)

    assert shell.files.read(FSTAB).decode() == DISK_FSTAB


@pytest.mark.parametrize(
    ("found", "is_rollback"),
    [
        (vm(), True),
        (vm({"tags": TAG_UNFINISHED}), False),
        (noted(vm(), unfinished_rebuild=REBUILD._replace(installs_new_os=False)), False),
    ],
    ids=["rollback", "new-os", "undo"],
)
def test_later_os_restores_the_mounts_and_records_what_it_could_not_restore(mocker, found, is_rollback):
    mocker.patch.object(takeover.script_files, "set_aside", autospec=True, return_value=None)
    restorer = mocker.spy(takeover, "MountRestorer")
    record_result = mocker.spy(takeover, "record_result")

    taken_over({VOLUME: "data"}, found, is_first_os=False)

    assert restorer.call_args.kwargs == {"is_rollback": is_rollback}
    record_result.assert_called_once()
