"""Which backups are kept, and when the next one is due."""

from pathlib import Path

import pytest

from homelab.k3s_manager.backup.retention import BackupFile, BackupSeries, find_expired, is_due

DAY = 86_400
NOW = 20_000 * DAY + 3600


def ago(*days):
    return [BackupFile(NOW - one * DAY, Path(str(one))) for one in days]


def test_a_year_of_daily_backups_leaves_7_days_and_one_of_each_of_4_weeks():
    files = []
    for day in range(365):
        now = NOW + day * DAY
        files.append(BackupFile(now, Path(str(day))))
        files = [one for one in files if one not in find_expired(files, now)]

    ages = [round((now - one.created_at) / DAY) for one in reversed(files)]
    assert ages[:8] == [0, 1, 2, 3, 4, 5, 6, 7]
    assert (len(ages), ages[9] - ages[8], ages[10] - ages[9]) == (11, 7, 7)


def test_manual_backups_do_not_displace_others():
    assert find_expired(ago(*(minute / 1440 for minute in range(30)), 1, 2, 3, 4, 5, 6), NOW) == []


def test_a_long_pause_deletes_nothing():
    assert find_expired(ago(0, 300, 301, 302, 303, 304, 305), NOW) == []


def test_future_dated_files_are_neither_counted_nor_deleted(tmp_path):
    series = BackupSeries(tmp_path, "0123abcd")
    for day in (-1, *range(1, 20)):
        series.path_at(NOW + day * DAY).touch()

    assert series.last(NOW).created_at == NOW - DAY
    assert is_due(series.last(NOW), NOW)
    assert find_expired(series.files(), NOW) == []


@pytest.mark.parametrize("is_encrypted", [False, True])
@pytest.mark.parametrize(
    ("purpose", "label"),
    [
        ("", ""),
        ("change of k3s options", "change-of-k3s-options"),
        ("change of the virtual IP", "change-of-the-virtual-ip"),
        ("move to 10.0.0.2/24", "move-to-10-0-0-2-24"),
    ],
)
def test_backup_is_found_whatever_its_purpose(tmp_path, purpose, label, is_encrypted):
    series = BackupSeries(tmp_path, "0123abcd", is_encrypted)
    series.path_at(NOW, purpose).touch()

    assert [(file.created_at, file.purpose) for file in series.files()] == [(NOW, label)]


def test_backup_that_version_1_8_took_before_a_change_of_options_is_found(tmp_path):
    path = tmp_path / "homelab-0123abcd-2024-01-02T03-04-05Z-before-change-of-k3s-options.tar.gz"
    path.touch()

    assert BackupSeries(tmp_path, "0123abcd").last(NOW).path == path


def test_file_with_an_impossible_date_is_not_a_backup(tmp_path):
    (tmp_path / "homelab-0123abcd-2024-13-02T03-04-05Z.tar.gz").touch()

    assert BackupSeries(tmp_path, "0123abcd").files() == []
