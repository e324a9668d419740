"""What each answer of e2fsck means for a data disk. The texts are those of e2fsprogs 1.47."""

import pytest

from homelab.alerts.advice import choose_advice
from homelab.errors import UnusableDisk
from homelab.k3s_manager.data_disk.check import check_file_system
from support.fake_shell import done
from unit.builders import vm
from unit.k3s_manager.data_disk.machines import list_mounts, machine

ABORTED = "e2fsck: Cannot continue, aborting.\n\n\n"
BUSY = done("/dev/sdb is in use.\n", stderr=ABORTED, exit_code=8)
MOUNTED = done("/dev/sdb is mounted.\n", stderr=ABORTED, exit_code=8)
INCONSISTENT = done(
    "homelab-data contains a file system with errors, check forced.\nhomelab-data: Unattached inode 12\n",
    stderr="\n\nhomelab-data: UNEXPECTED INCONSISTENCY; RUN fsck MANUALLY.\n\t(i.e., without -a or -p options)\n",
    exit_code=4,
)
NO_SUPERBLOCK = done(
    "/dev/sdb: \nThe superblock could not be read or does not describe a valid ext2/ext3/ext4\n",
    stderr="e2fsck: Bad magic number in super-block while trying to open /dev/sdb\n",
    exit_code=8,
)


def check(answers, mounts=""):
    """Check a disk for which e2fsck gives these answers, the last one repeatedly. Return how often it has run."""
    remaining = iter(answers)
    shell = machine({"/proc/mounts": mounts}, {"e2fsck": lambda: next(remaining, answers[-1]), "sleep": done()})
    check_file_system(shell, vm(), "/dev/sdb")
    return sum("e2fsck" in line for line in shell.commands)


@pytest.mark.parametrize(
    ("answers", "mounts"),
    [([done()], ""), ([done(exit_code=1)], ""), ([BUSY, BUSY, done()], ""), ([MOUNTED], list_mounts())],
    ids=["clean", "safely repaired", "busy for a moment", "mounted by systemd meanwhile"],
)
def test_sound_disk_passes(answers, mounts):
    assert check(answers, mounts) == len(answers)


@pytest.mark.parametrize(
    ("answers", "why", "is_damaged"),
    [
        ([INCONSISTENT], "(Unattached inode 12)", True),
        ([BUSY, INCONSISTENT], "(Unattached inode 12)", True),
        ([NO_SUPERBLOCK], "(Bad magic number in super-block", True),
        ([done(exit_code=12)], "exited with code 12", True),
        ([BUSY], "another program is using it", False),
        ([MOUNTED], "another program is using it", False),
        ([done(exit_code=137)], "exited with code 137", False),
        ([done(stderr="sudo: e2fsck: command not found", exit_code=1)], "command not found", False),
    ],
)
def test_disk_that_has_not_passed_is_unusable_and_only_damage_calls_for_a_repair(answers, why, is_damaged):
    with pytest.raises(UnusableDisk) as failure:
        check(answers)

    assert why in failure.value.why
    assert ("e2fsck -fy /dev/sdb" in failure.value.cure) is is_damaged


def test_alert_about_damage_has_the_snapshot_and_then_the_repair():
    with pytest.raises(UnusableDisk) as failure:
        check([done(exit_code=4)])

    snapshot, repair, _ = choose_advice(failure.value.cure)

    assert snapshot.commands[0].strip().startswith("qm snapshot")
    assert repair.commands[0].endswith("sudo e2fsck -fy /dev/sdb")
