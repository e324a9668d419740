"""What an OS keeps when it takes over a data disk."""

from unittest.mock import Mock

from homelab.guest.storage.fstab import DATA_ID, DATA_MOUNT, FSTAB, SYSTEM_ID, with_data_directories
from homelab.guest.user_data.system_files import BEFORE_K3S
from homelab.k3s_manager.data_disk.takeover import take_over
from homelab.k3s_manager.service.download import BINARY
from homelab.planning.specification.data_disk import MOUNTED_DIRS
from support.clock import SteppingClock
from support.fake_shell import done
from unit.builders import NODE, vm
from unit.k3s_manager.data_disk.machines import DISK_FSTAB, machine

VOLUME = f"{DATA_MOUNT}/var/lib/rancher/k3s/storage/photo"
UNIT = "/etc/systemd/system/k3s.service"


def taken_over(texts, *, is_first_os):
    """Return a VM with these files after a takeover, before which its directories were already mounted."""
    programs = {"python3": done("{}"), "tar -xPf /": done(), f"sh {BEFORE_K3S}": done()}
    shell = machine({FSTAB: with_data_directories(DISK_FSTAB), **texts}, programs, mounted=MOUNTED_DIRS)
    take_over(shell, vm(), NODE.vm_name, Mock(), SteppingClock(), is_first_os=is_first_os)
    assert shell.files.read(DATA_ID) == shell.files.read(SYSTEM_ID)
    return shell


def test_repeated_first_takeover_keeps_the_data_that_is_already_mounted():
    shell = taken_over({VOLUME: "only copy"}, is_first_os=True)

    assert shell.files.read(VOLUME) == b"only copy"


def test_os_keeps_its_own_k3s_if_the_previous_one_has_saved_none():
    shell = taken_over({VOLUME: "data", UNIT: "own unit", BINARY: "own binary"}, is_first_os=False)

    assert (shell.files.read(UNIT), shell.files.read(BINARY)) == (b"own unit", b"own binary")
