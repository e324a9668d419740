"""Checks that the scripts of real packages do not make an untouched VM count as customized.

It takes minutes, so it runs by default only with `scripts/real-guests --root`. To run it on the default image:

    scripts/real-guests stories tests/e2e/rebuild/test_package_updates_on_real_linux.py -n0
"""

from __future__ import annotations

import inspect
import shlex

import pytest

from pvelab.lab import Lab
from real import reinstall_packages
from real.container import IS_DEFAULT_IMAGE
from support.scenarios.harness import Homelab
from support.scenarios.on_real_linux import BOOT_ID, boot_of_member, succeeds
from support.scenarios.user_data import read
from support.scenarios.world import NAME, ONLY_PVE3

pytestmark = [pytest.mark.skipif("not config.getoption('--real-guests')")]
if not IS_DEFAULT_IMAGE:
    pytestmark.append(pytest.mark.real_guests)

REINSTALL = shlex.join(("python3", "-c", inspect.getsource(reinstall_packages)))
UPDATE = f"mount -o remount,bind,ro /sys && DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1 {REINSTALL}"
"""/sys has the devices of the test machine, for which some scripts would trigger udev events."""


def test_vm_with_updated_packages_has_only_the_changes_of_its_user(lab: Lab, homelab: Homelab) -> None:
    succeeds(homelab, **ONLY_PVE3)
    boot = read(lab, BOOT_ID)

    updated = lab.shell(NAME, f"unshare --mount sh -c {shlex.quote(UPDATE)}").split()
    lab.shell(NAME, "echo mine > /etc/mine; systemctl reboot")
    lab.wait_until(lambda: boot_of_member(lab) not in ("", boot), 300)

    assert {"libc-bin", "systemd", "cloud-init", "openssh-server"} <= set(updated)
    assert "Not kept: file /etc/mine\n" in str(succeeds(homelab, "plan", "--replace", NAME, **ONLY_PVE3))
