"""Verifies the recorded disk names, against which tests/lab/guest/test_disk_names.py checks the emulator."""

import pytest

from real.container import IS_DEFAULT_IMAGE
from real.disk_names import RELEASES, ask_qemu, recorded

pytestmark = pytest.mark.real_guests


@pytest.mark.skipif(not IS_DEFAULT_IMAGE, reason="only the default image has a kernel")
@pytest.mark.parametrize("release", RELEASES)
def test_real_kernel_and_udev_name_disks_as_recorded(release):
    assert ask_qemu(release) == recorded()[release]
