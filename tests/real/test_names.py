"""The recording of what VMs call their disks is true; tests/lab/test_disk_names.py holds the lab to it."""

import pytest

from real.disk_names import RELEASES, ask_qemu, recorded

pytestmark = pytest.mark.real_guests


@pytest.mark.parametrize("release", RELEASES)
def test_real_kernel_and_udev_call_disks_as_recorded(release):
    assert ask_qemu(release) == recorded()[release]
