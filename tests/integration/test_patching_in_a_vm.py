"""Updates are installed in an emulated Ubuntu VM, which then reboots."""

from __future__ import annotations

import pytest

from homelab.clients.ssh.shell import Shell
from homelab.errors import HomelabError, TimedOut
from homelab.guest.system import os_update
from homelab.runtime.clock import Wait, wait_for
from pvelab.lab import Lab
from support.clock import SteppingClock

NAME, VMID = "k3s-vm-pve3", 102


def test_updates_are_installed_once_and_wait_for_a_reboot(lab: Lab, shell: Shell) -> None:
    said: list[str] = []
    lab.shell(NAME, "mkdir -p /var/lib/dpkg/updates && touch /var/lib/dpkg/updates/0001")

    assert os_update.install_updates(shell, SteppingClock(), said.append) == (True, True)
    assert os_update.install_updates(shell, SteppingClock(), said.append) == (False, True)

    assert "linux-image-6.8.0-84-generic" in lab.shell(NAME, "cat /var/lib/dpkg/status")
    assert said[:2] == ["checking for Ubuntu updates", "installing Ubuntu updates"]


def test_updates_wait_until_ubuntu_has_installed_its_own(lab: Lab, shell: Shell, shared_clock: SteppingClock) -> None:
    said: list[str] = []
    lab.fault("apt-lock", machine=NAME)
    lab.later(600, lab.clear_faults)

    assert os_update.install_updates(shell, shared_clock, said.append).has_changed

    assert any("waiting for the apt lock: Unable to acquire the dpkg frontend lock" in line for line in said)
    lab.fault("apt-lock", machine=NAME)
    with pytest.raises(TimedOut, match="apt is locked by another process"):
        os_update.install_updates(shell, shared_clock, said.append)


def test_offline_vm_is_not_reported_as_up_to_date(lab: Lab, shell: Shell) -> None:
    lab.fault("no-internet", machine=NAME)

    with pytest.raises(HomelabError, match=r"cannot download the package lists: .*Temporary failure resolving"):
        os_update.install_updates(shell, SteppingClock(), lambda _: None)


def test_vm_reboots_itself_and_is_back_with_another_boot_id(
    lab: Lab, shell: Shell, shared_clock: SteppingClock
) -> None:
    def allow(world):
        guest = world.guests.machine_in(world.vms[VMID])
        guest.systemd.reboot = lambda: world.guests.power_on(world.vms[VMID])

    lab.look(allow)
    os_update.install_updates(shell, shared_clock, lambda _: None)

    before = os_update.reboot(shell)

    def seen() -> str:
        try:
            return os_update.read_boot_id(shell)
        except HomelabError:
            return before

    wait_for(seen, lambda boot_id: boot_id != before, Wait("the VM is not back", 300, shared_clock))
    assert not os_update.needs_reboot(shell)
