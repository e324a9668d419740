"""The last archive from before a known loss is protected once, and named until its owner releases it."""

import pytest

from homelab.health_checker.findings.held_backups import find_held_backups
from homelab.k3s_manager.workloads.pod_health import FAILED_MOUNTS, PENDING_PODS
from homelab.model import Severity
from homelab.state.records import backup_holds
from homelab.state.records.backup_holds import Cause
from homelab.volume_backups import holds
from unit.backup_home import FIRST, FORBIDDEN, NIGHT, BackupHome
from unit.builders import DAY_S

WAITING_POD = {
    "metadata": {"name": "db-0", "namespace": "apps", "uid": "1"},
    "spec": {"nodeName": FIRST, "volumes": [{"persistentVolumeClaim": {"claimName": "db"}}]},
}
NO_DIRECTORY = {"involvedObject": {"uid": "1"}, "message": 'path "/var/lib/rancher/k3s/storage/db" does not exist'}


@pytest.fixture
def home(tmp_path):
    home = BackupHome(tmp_path)

    def protect(host, volume):
        rows = home.contents[host, "local"]
        rows[:] = [row._replace(is_protected=row.is_protected or row.volume == volume) for row in rows]

    home.pve.protect_backup.side_effect = protect
    return home


def list_protected_days(home):
    return [row.changed_at // DAY_S for row in home.contents["pve1", "local"] if row.is_protected]


def finish_pass(home):
    context = home.open()
    holds.protect_after_pass(context, context.result.plan, {1: home.vm})


def test_each_deleted_directory_protects_one_archive_however_long_its_pod_waits(home):
    home.save(99)
    for night, is_gone in enumerate([True, True, False, True]):
        home.workloads = {PENDING_PODS: [WAITING_POD], FAILED_MOUNTS: [NO_DIRECTORY] * is_gone}
        home.go_to(NIGHT + night)
        assert home.take_turn()
        home.save(NIGHT + night)
        home.follow()

    assert list_protected_days(home) == [99, 102]


def test_archive_from_before_the_first_of_two_losses_is_protected_although_a_later_one_exists(home):
    for day in (97, 98, 99):
        home.save(day)
    for day in (98.5, 99.5):
        backup_holds.record_loss(home.open().journal, FIRST, Cause.K3S_INSTALLED_ANEW, day * DAY_S)

    finish_pass(home)

    assert list_protected_days(home) == [98]


@pytest.mark.parametrize(("rows", "is_handled"), [([], True), (FORBIDDEN, False)], ids=["none", "unreadable"])
def test_loss_without_a_visible_archive_is_over_only_if_there_certainly_is_none(home, rows, is_handled):
    home.contents["pve1", "local"] = rows
    backup_holds.record_loss(home.open().journal, FIRST, Cause.K3S_INSTALLED_ANEW, NIGHT * DAY_S)

    finish_pass(home)

    assert (backup_holds.find_unhandled_loss(home.open().journal, FIRST) is None) is is_handled
    assert list(find_held_backups(home.survey())) == []


def test_no_backup_starts_while_the_last_good_archive_cannot_be_protected(home):
    home.save(99)
    home.pve.protect_backup.side_effect = FORBIDDEN
    backup_holds.record_loss(home.open().journal, FIRST, Cause.K3S_INSTALLED_ANEW, NIGHT * DAY_S)

    assert home.take_turn() == ""


@pytest.mark.parametrize("cause", Cause)
def test_protected_archive_is_named_until_it_is_released_and_then_costs_no_request(home, cause):
    volume = home.save(99)
    backup_holds.record_loss(home.open().journal, FIRST, cause, NIGHT * DAY_S)
    finish_pass(home)

    (finding,) = find_held_backups(home.survey())
    assert (finding.severity is Severity.ERROR) is (cause is Cause.MOSTLY_CHANGED)
    assert finding.problem.cure.endswith(f"{volume} --protected 0")

    home.contents["pve1", "local"] = [home.contents["pve1", "local"][0]._replace(is_protected=False)]
    assert list(find_held_backups(home.survey())) == []
    home.pve.reset_mock()
    assert (list(find_held_backups(home.survey())), home.pve.mock_calls) == ([], [])
