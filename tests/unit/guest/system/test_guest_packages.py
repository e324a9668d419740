"""How packages are installed in a VM: together, one by one, and when others use apt."""

import re
from unittest.mock import Mock

import pytest

from homelab.errors import Undecided
from homelab.guest.new_os.packages import PackageInstaller
from homelab.guest.system import apt
from homelab.model import TAG_UNFINISHED, Action, OutcomeKind
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import node_plan, vm
from unit.contexts import context

LISTS_LOCKED = done(
    stderr="E: Could not get lock /var/lib/apt/lists/lock. It is held by process 9 (apt-get)\n", exit_code=100
)
BUSY = done(
    stderr="E: Unable to acquire the dpkg frontend lock (/var/lib/dpkg/lock-frontend), is another process using it?",
    exit_code=100,
)
AGENT = "qemu-guest-agent"


def words(shell):
    """Return the arguments of the commands, without their common options."""
    return [re.sub(r".*(?:Timeout=10|systemctl) ", "", line) for line in shell.commands]


def test_packages_are_installed_together_once_others_are_done_with_apt():
    answers = iter([LISTS_LOCKED, done(), BUSY, done(), done(), done()])
    shell = FakeShell(lambda *_: next(answers))

    missing = apt.install(shell, ("nfs-common", "open-iscsi", AGENT), SteppingClock())

    together = f"install nfs-common open-iscsi {AGENT}"
    assert words(shell) == ["update", "update", together, together, "enable --now iscsid", f"start {AGENT}"]
    assert missing == {}


def test_apt_keeps_its_own_retries_for_a_busy_mirror_but_times_out_on_a_silent_one():
    shell = FakeShell(lambda *_: done())

    apt.install(shell, ("nfs-common",), SteppingClock())

    assert [re.findall(r"Acquire::\S+", line) for line in shell.commands] == [["Acquire::http::Timeout=10"]] * 2


def test_all_commands_together_wait_ten_minutes_for_the_lock_and_say_so_once():
    clock = SteppingClock()
    began = clock.now()
    said = []

    def answer(line, _):
        if "install" in line:
            return BUSY
        return LISTS_LOCKED if clock.now() - began < 400 else done()

    with pytest.raises(apt.AptLocked, match="apt is locked by another process"):
        apt.install(FakeShell(answer), (AGENT,), clock, said.append)
    assert (round(clock.now() - began), len(said)) == (600, 1)


@pytest.mark.parametrize(
    ("updated", "failed", "reason"),
    [
        ("", "E: Unable to locate package nope\nE: Couldn't find any package by regex 'nope'\n", "Unable to locate "),
        ("W: Failed to fetch http://a/InRelease  No way\nW: Some index", "E: Unable to locate", "Failed to fetch http"),
        (
            "W: Target Packages is configured twice\n",
            "E: Failed to fetch http://a/b.deb  404\nE: Unable",
            "Failed to f",
        ),
        ("", "sudo: a password is required\n", "sudo: a password is required"),
        ("", "E: Unable to locate package nope-lock\n", "Unable to locate "),
        ("", "E: Could not open lock file /var/lib/dpkg/lock - open (28: No space left)\n", "Could not open"),
        ("", "", "exit code 100"),
    ],
)
def test_unavailable_package_does_not_block_the_others(updated, failed, reason):
    clock = SteppingClock()
    began = clock.now()

    def answer(line, _):
        if "nope" in line:
            return done(stderr=failed, exit_code=100)
        return done(stderr=updated if "update" in line else "")

    shell = FakeShell(answer)
    missing = apt.install(shell, ("open-iscsi", "nope", AGENT), clock)

    assert list(missing) == ["nope"]
    assert missing["nope"].startswith(reason)
    assert words(shell)[-4:] == ["install nope", f"install {AGENT}", "enable --now iscsid", f"start {AGENT}"]
    assert clock.now() == began


def test_service_that_does_not_start_counts_as_missing():
    failed = done(stderr="Job for iscsid.service failed.\n", exit_code=1)
    shell = FakeShell(lambda line, _: failed if "iscsid" in line else done())

    assert apt.install(shell, ("open-iscsi=2.1*", AGENT), SteppingClock()) == {
        "open-iscsi=2.1*": "Job for iscsid.service failed."
    }


def test_connection_that_is_lost_during_the_installation_leaves_a_warning_about_all_packages():
    shell = FakeShell(Mock(side_effect=Undecided("SSH", "the connection was lost")))
    installer = PackageInstaller(context(None), lambda *_: shell)
    plan = node_plan(Action.CREATE)
    new_vm = vm({"tags": f"homelab;{TAG_UNFINISHED}"})

    installer.install(plan, new_vm, shell)

    (warning,) = installer.finish(plan, new_vm)
    assert warning.kind is OutcomeKind.MISSING_PACKAGES
    assert warning.what.endswith(f"is missing nfs-common, open-iscsi, {AGENT}")
    assert warning.why == "SSH: the connection was lost"
