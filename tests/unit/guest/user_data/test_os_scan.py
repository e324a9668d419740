"""Output that cannot be read never means that an OS disk has nothing to lose."""

import pytest

from homelab.errors import Misunderstood
from homelab.guest.user_data.os_scan import find_too_large_in_home, scan_running_os
from support.fake_shell import FakeShell, done


@pytest.mark.parametrize("output", ["", "null", "Welcome to Ubuntu\n", '["/home/an'])
def test_unexpected_output_is_an_error(output):
    shell = FakeShell(lambda *_: done(output))

    with pytest.raises(Misunderstood, match="cannot scan the OS disk"):
        scan_running_os(shell, None)
    with pytest.raises(Misunderstood, match="cannot measure the size of /home"):
        find_too_large_in_home(shell)
