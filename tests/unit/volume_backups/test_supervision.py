"""A nightly backup yields to all other work, and each way in which it can end is recorded."""

import pytest

from homelab.errors import Unreachable
from homelab.model import Facts, Verdict, VmRow
from homelab.state.records import volume_backups as records
from homelab.volume_backups import supervision
from unit.backup_home import FIRST, NIGHT, BackupHome, task
from unit.builders import HOST, STOPPED

LATER = NIGHT + 0.01


@pytest.fixture
def home(tmp_path):
    """A home whose backup has been running for a quarter of an hour."""
    home = BackupHome(tmp_path)
    assert home.take_turn()
    home.go_to(LATER)
    home.change_vm(lock="backup")
    home.active_tasks = [task(NIGHT)]
    home.pve.has_nightly_backup.return_value = True
    return home


def describe_end(context):
    problem = records.find_last_problem(context.journal, FIRST)
    if records.find_unended_start(context.journal, FIRST):
        return "running"
    return "paused" if records.is_paused(context.journal, FIRST) else problem.what if problem else "saved"


def test_backup_of_a_healthy_vm_goes_on(home):
    assert (describe_end(home.follow()), home.is_outdated) == ("running", False)
    home.pve.cancel_nightly_backup.assert_not_called()


def test_backup_yields_to_one_that_waits(home):
    home.active_tasks.append(task(LATER, vmid=""))

    assert "made way for another backup" in describe_end(home.follow())
    home.pve.cancel_nightly_backup.assert_called_once_with("pve1", 107)


@pytest.mark.parametrize(("is_hung", "end"), [(True, "paused"), (False, f"the last backup of {FIRST} has failed")])
def test_backup_of_a_vm_that_is_not_ready_is_cancelled_and_a_hang_pauses_the_next(home, is_hung, end):
    home.change_vm(Verdict.JOINING, is_hung=is_hung)

    context = home.follow()

    assert (describe_end(context), home.is_outdated, context.report.warn.called) == (end, True, is_hung)
    home.pve.cancel_nightly_backup.assert_called_once_with("pve1", 107)


@pytest.mark.parametrize(
    ("status", "host_uptime_s", "tasks", "is_paused"),
    [
        pytest.param(STOPPED, 10**6, [], True, id="QEMU has died"),
        pytest.param({"uptime_s": 60}, 10**6, [task(LATER, kind="qmstart")], True, id="and was started again"),
        pytest.param(STOPPED, 10**6, [task(90, kind="qmstop")], True, id="and was once stopped"),
        pytest.param(STOPPED, 10**6, [task(LATER, kind="qmshutdown")], False, id="somebody has stopped it"),
        pytest.param(STOPPED, 10**6, [task(LATER, kind="qmrestore")], False, id="it was restored elsewhere"),
        pytest.param({"uptime_s": 60}, 120, [], False, id="a power cut"),
        pytest.param({}, 10**6, [], False, id="only the backup was killed"),
    ],
)
def test_backups_pause_only_if_the_vm_has_died_during_one(home, status, host_uptime_s, tasks, is_paused):
    home.pve.has_nightly_backup.return_value = False
    home.pve.host.return_value = HOST._replace(uptime_s=host_uptime_s)
    home.tasks = tasks
    home.change_vm(**status)

    assert (describe_end(home.follow()) == "paused") is is_paused
    home.pve.remove_stale_backup_lock.assert_called_once_with("pve1", 107)


@pytest.mark.parametrize(
    ("days", "kinds", "is_paused"),
    [(29, [], True), (31, [], False), (1, ["qmshutdown"], False)],
    ids=["within 30 days", "later", "a shutdown"],
)
def test_host_that_goes_down_during_a_second_backup_counts_as_the_vms_crash(home, days, kinds, is_paused):
    home.pve.has_nightly_backup.return_value = False
    home.pve.host.return_value = HOST._replace(uptime_s=120)
    home.active_tasks = []
    home.change_vm(uptime_s=60, lock="")
    assert describe_end(home.follow()) != "paused"

    home.go_to(NIGHT + days)
    assert home.take_turn()
    home.go_to(LATER + days)
    home.tasks = [task(LATER + days, kind=kind) for kind in kinds]

    assert (describe_end(home.follow()) == "paused") is is_paused


def test_vm_that_is_seen_again_only_days_later_is_not_blamed_on_its_backup(home):
    home.pve.has_nightly_backup.return_value = False
    home.change_vm(uptime_s=60)
    home.go_to(NIGHT + 2)

    assert describe_end(home.follow()) != "paused"


def test_stale_lock_is_removed_once_the_job_that_waited_is_over(home):
    home.active_tasks.append(task(LATER, vmid=""))
    home.follow()
    home.pve.remove_stale_backup_lock.return_value = True

    home.follow()

    assert home.is_outdated
    home.pve.cancel_nightly_backup.assert_called_once()


def test_pause_ends_after_a_week(home):
    home.change_vm(Verdict.JOINING, is_hung=True)
    home.follow()
    home.change_vm(lock="")
    home.active_tasks = []
    home.pve.has_nightly_backup.return_value = False

    turns = []
    for days in (6, 7.1):
        home.go_to(NIGHT + days)
        turns.append(bool(home.take_turn()))

    assert turns == [False, True]


@pytest.mark.parametrize("is_saved", [True, False])
def test_archives_expire_only_after_a_success(home, is_saved):
    home.pve.has_nightly_backup.return_value = False
    for day in (*range(85, 100), *[NIGHT] * is_saved):
        home.save(day)

    assert (describe_end(home.follow()) == "saved", home.deleted_days) == (is_saved, [86] * is_saved)


def test_backup_on_a_silent_host_is_looked_at_again(home):
    home.pve.has_nightly_backup.side_effect = Unreachable("pve1", "no answer")
    assert describe_end(home.follow()) == "running"

    home.nodes[0] = home.nodes[0]._replace(vm=None)
    assert describe_end(home.follow()) == "running"


@pytest.mark.parametrize(
    ("verdict", "is_dry_run", "is_cancelled"),
    [(Verdict.JOINING, False, True), (Verdict.HEALTHY, False, False), (Verdict.JOINING, True, False)],
)
def test_run_on_another_machine_cancels_the_backup_only_of_a_vm_in_trouble(tmp_path, verdict, is_dry_run, is_cancelled):
    home = BackupHome(tmp_path)
    home.change_vm(verdict, lock="backup")
    home.pve.cancel_nightly_backup.return_value = True
    context = home.open(is_dry_run=is_dry_run)

    assert supervision.follow(context, Facts(tuple(home.nodes), context.result.plan.k3s)) is is_cancelled


@pytest.mark.parametrize("is_ours", [True, False])
@pytest.mark.parametrize("is_dry_run", [False, True])
def test_command_cancels_the_backup_and_its_dry_run_only_says_so(tmp_path, is_dry_run, is_ours):
    home = BackupHome(tmp_path)
    locked = VmRow(107, "pve1", FIRST, lock="backup")
    home.pve.listed_vms = (locked, locked._replace(vmid=200, is_container=True), VmRow(108, "pve1", "other"))
    home.pve.cancel_nightly_backup.return_value = home.pve.has_nightly_backup.return_value = is_ours
    context = home.open(is_dry_run=is_dry_run)

    assert supervision.cancel_for_command(context) is (is_ours and not is_dry_run)
    assert (home.pve.cancel_nightly_backup.call_count, context.report.note.called) == (not is_dry_run, is_ours)
