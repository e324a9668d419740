"""Messages about updates that cannot be downloaded or installed. Installation is tested against the emulator."""

import pytest

from homelab.errors import HomelabError, Misunderstood, Undecided
from homelab.guest.system import os_update
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done

HIT = "Hit:1 http://archive.ubuntu.com/ubuntu noble InRelease\nReading package lists...\n"
DEAD_SOURCE = """W: Failed to fetch https://download.example.org/dists/noble/InRelease  404  Not Found
W: Some index files failed to download. They have been ignored, or old ones used instead.
"""
NOTHING = "0 upgraded, 0 newly installed, 0 to remove and 3 not upgraded.\n"
NO_REBOOT = done(stderr="ls: cannot access '/run/reboot-required': No such file or directory\n", exit_code=2)
FULL = "E: You don't have enough free space in /var/cache/apt/archives/.\n"


def answering(updated, upgraded, reboot=NO_REBOOT):
    """A VM with these answers to `apt-get update`, to `apt-get upgrade`, and to whether it needs a reboot."""

    def answer(line, _):
        if " ls " in line:
            return reboot
        return updated if line.endswith(" update") else upgraded if line.endswith(" upgrade") else done()

    return FakeShell(answer, "192.168.4.212")


def test_unavailable_source_does_not_block_other_updates(caplog: pytest.LogCaptureFixture):
    shell = answering(done(HIT, DEAD_SOURCE), done(NOTHING))

    assert os_update.install_updates(shell, SteppingClock(), lambda _: None) == (False, False)
    assert any(
        "some package sources are unavailable: Failed to fetch https://download.example.org" in one
        for one in caplog.messages
    )


def test_updates_that_cannot_be_installed_are_reported_with_apts_reason():
    shell = answering(done(HIT), done(stderr=FULL, exit_code=100))

    with pytest.raises(HomelabError, match="cannot install the updates: You don't have enough free space") as failed:
        os_update.install_updates(shell, SteppingClock(), lambda _: None)
    assert failed.value.cure.endswith("\n  ssh root@192.168.4.212 'df -h / /boot; sudo apt-get check'")


def test_invalid_answer_does_not_mean_that_no_reboot_is_needed():
    shell = answering(done(HIT), done(NOTHING), done(stderr="sudo: a password is required\n", exit_code=1))

    with pytest.raises(HomelabError, match="cannot check whether a reboot is required: sudo: a password is required"):
        os_update.install_updates(shell, SteppingClock(), lambda _: None)


def test_connection_closed_by_the_shutdown_is_not_a_failed_reboot():
    def answer(line, _):
        if "boot_id" in line:
            return done("0f2e8a31-6d7c-4b8e-9a51-3c2d1e0f9b8a\n")
        raise Undecided("SSH", "the connection ended before the command did")

    assert os_update.reboot(FakeShell(answer)) == "0f2e8a31-6d7c-4b8e-9a51-3c2d1e0f9b8a"


def test_os_that_refuses_to_reboot_says_why():
    def answer(line, _):
        if "boot_id" in line:
            return done("0f2e8a31-6d7c-4b8e-9a51-3c2d1e0f9b8a\n")
        return done(stderr="Call to Reboot failed: Access denied\n", exit_code=1)

    with pytest.raises(HomelabError, match=r"cannot reboot \S+: Call to Reboot failed: Access denied"):
        os_update.reboot(FakeShell(answer))


def test_vm_is_not_rebooted_without_a_boot_id_to_compare():
    shell = FakeShell(lambda *_: done("Welcome!\n"))

    with pytest.raises(Misunderstood, match=r"cannot read the boot ID.*contains 'Welcome!'"):
        os_update.reboot(shell)

    assert shell.commands == [f"cat {os_update.BOOT_ID}"]
