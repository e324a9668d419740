"""Updates of Ubuntu in a guest, what a fresh image holds, and a reboot from inside."""

from __future__ import annotations

import re

import pytest

from pvelab.lab import Lab

NAME, VMID = "k3s-vm-pve3", 102
UPGRADE = "apt-get -q -y -o Dpkg::Options::=--force-confold --with-new-pkgs upgrade"


@pytest.fixture
def vm(lab: Lab) -> Lab:
    lab.reset("healthy")
    return lab


def said(lab, line):
    """Run a command line in the guest, and return its output and exit code."""
    *lines, code = lab.shell(NAME, f"{line} 2>&1; echo $?").splitlines()
    return lines, int(code)


def test_updates_are_known_once_the_lists_exist_and_a_new_kernel_wants_a_reboot(vm):
    vm.shell(NAME, "rm -rf /var/lib/apt/lists")
    assert said(vm, UPGRADE)[0][-1] == "0 upgraded, 0 newly installed, 0 to remove and 0 not upgraded."

    assert said(vm, "apt-get -q update")[0][0] == "Hit:1 http://archive.ubuntu.com/ubuntu noble InRelease"
    assert said(vm, UPGRADE) == (
        [
            "Reading package lists...",
            "Building dependency tree...",
            "Reading state information...",
            "Calculating upgrade...",
            "The following NEW packages will be installed:",
            "  linux-image-6.8.0-84-generic",
            "The following packages will be upgraded:",
            "  linux-image-virtual openssl",
            "2 upgraded, 1 newly installed, 0 to remove and 0 not upgraded.",
        ],
        0,
    )
    assert said(vm, "cat /run/reboot-required") == (["*** System restart required ***"], 0)
    assert said(vm, UPGRADE)[0][-1] == "0 upgraded, 0 newly installed, 0 to remove and 0 not upgraded."


def test_what_needs_new_packages_is_kept_back_unless_they_are_allowed(vm):
    vm.shell(NAME, "apt-get update")

    lines, code = said(vm, "apt-get -y upgrade")

    assert (lines[-1], code) == ("1 upgraded, 0 newly installed, 0 to remove and 1 not upgraded.", 0)
    assert said(vm, "ls /run/reboot-required")[1] == 2


def test_packages_that_others_need_are_not_called_manual_and_own_their_files(vm):
    vm.shell(NAME, f"apt-get update && {UPGRADE} && apt-get install -y sysstat")

    manual = said(vm, "apt-mark showmanual")[0]

    assert {"curl", "linux-image-virtual", "sysstat"} <= set(manual)
    assert "linux-image-6.8.0-84-generic" not in manual
    assert said(vm, "dpkg-query -S /etc/cron.d/sysstat /etc/cron.d/e2scrub_all /etc/cron.d/own") == (
        [
            "sysstat: /etc/cron.d/sysstat",
            "e2fsprogs: /etc/cron.d/e2scrub_all",
            "dpkg-query: no path found matching pattern /etc/cron.d/own",
        ],
        1,
    )


def test_directory_of_a_package_stays_as_old_as_the_image_when_the_package_is_updated(vm):
    times = "stat -c '%W %Z' /usr/share/doc/openssl /usr/share/doc/curl /etc/os-release"
    before = said(vm, times)
    assert len(set(before[0])) == 1

    vm.shell(NAME, f"apt-get update && {UPGRADE} && apt-get install -y jq")

    assert said(vm, times) == before
    born = int(said(vm, "stat -c %W /usr/share/doc/jq")[0][0])
    assert born > int(before[0][0].split()[0])


def test_machine_that_reboots_from_inside_is_running_for_proxmox_and_has_another_boot_id(vm):
    def allow(world):
        guest = world.guests.machine_in(world.vms[VMID])
        guest.systemd.reboot = lambda: world.guests.power_on(world.vms[VMID])

    def boot_id():
        return said(vm, "cat /proc/sys/kernel/random/boot_id")[0][0]

    vm.look(allow)
    before = boot_id()
    vm.shell(NAME, "touch /run/reboot-required")
    assert re.fullmatch(r"[0-9a-f-]{36}", before)
    assert said(vm, "sudo -n systemctl reboot") == ([], 0)
    vm.wait_until(lambda: boot_id() != before)

    assert vm.shell("pve3", f"qm status {VMID}") == "status: running\n"
    vm.wait_until(lambda: said(vm, "systemctl is-active k3s-agent")[0] == ["active"])
    assert said(vm, "ls /run/reboot-required")[1] == 2
