"""What `status` says about the apps' data, and which job it offers."""

import pytest

from homelab.cli.commands.status.app_data import list_lines
from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.health_checker.findings import vm_backup_status
from homelab.health_checker.findings.vm_backups import find_unprotected_vms
from homelab.model import GIB
from unit.backup_home import (
    FORBIDDEN,
    HDD,
    JOB,
    LOCAL,
    LOCAL_LVM,
    NAS,
    PBS,
    SECOND,
    BackupHome,
    storage,
    task,
    volume,
)

HOST_SURVIVED = "the backups survive a dead drive or a dead host"
MEDIA = {"scsi1": "local-lvm:vm-107-disk-2,size=50G,backup=0"}


def read(home):
    survey = home.survey()
    return vm_backup_status.read_full_statuses(survey, survey.nodes)


def lines_of(home):
    return list_lines(read(home), home.clock.now())


def advice_of(home):
    return vm_backup_status.describe(read(home), home.clock.now())[1]


@pytest.mark.parametrize(
    ("volumes", "saved", "lines"),
    [
        ([], [], ["no volumes yet"]),
        ([volume()], [], ["not backed up yet; the schedule will use nas", HOST_SURVIVED]),
        ([volume()], [(100, "nas")], ["backed up 2h ago to nas", HOST_SURVIVED]),
        (
            [volume()],
            [(100, "hdd")],
            ["backed up 2h ago to hdd on pve1", "the backups survive a dead drive, but not a dead host"],
        ),
        ([volume()], [(95, "nas")], ["last backed up 5d ago"]),
        (
            [volume(), volume("new", created=100.05)],
            [(100, "nas")],
            ["the volume apps/db: backed up 2h ago to nas", "the volume apps/new: not backed up yet", HOST_SURVIVED],
        ),
    ],
    ids=["no data", "waiting", "on a NAS", "on another drive", "old", "a volume that is younger than the archive"],
)
def test_data_is_called_backed_up_only_with_a_recent_archive_that_has_it(tmp_path, volumes, saved, lines):
    home = BackupHome(tmp_path, NAS, HDD)
    home.volumes = volumes
    for archive in saved:
        home.save(*archive)

    assert lines_of(home) == lines


def test_vms_that_wait_for_different_hosts_share_a_line(tmp_path):
    home = BackupHome(tmp_path, hosts=("pve1", "pve2"))
    home.add_second_vm()
    home.volumes.append(volume("cache", (SECOND,)))

    assert lines_of(home) == ["not backed up yet; the schedule will use 2 storages", HOST_SURVIVED]


def test_archive_on_an_offline_host_is_unknown(tmp_path):
    home = BackupHome(tmp_path)
    home.offline, home.tasks = ["pve2"], [task(100)]

    assert lines_of(home) == ["last backup cannot be read"]
    assert vm_backup_status.to_json(read(home))[107]["doubt"] == "pve2 is offline"


def test_data_is_unknown_without_k3s(tmp_path):
    home = BackupHome(tmp_path)
    home.k3s.list_objects.side_effect = FORBIDDEN

    assert lines_of(home) == ["unknown"]


@pytest.mark.parametrize(
    ("values", "mounts", "path", "is_excluded"),
    [
        pytest.param({}, [("/mnt/media", 1)], "/mnt/media/films", True, id="on the added disk"),
        pytest.param({}, [("/var/lib/rancher/k3s/storage", 1)], "/var/lib/rancher/k3s/storage/a", True, id="moved"),
        pytest.param({}, [("/mnt/media", 1)], "/var/lib/rancher/k3s/storage/a", False, id="on the data disk"),
        pytest.param({}, [("/mnt/media", 1)], "/srv/app", False, id="on the OS disk"),
        pytest.param({"scsihw": "lsi"}, [("/mnt/media", 1)], "/mnt/media/films", True, id="on a disk without a slot"),
        pytest.param({}, [("/mnt/media", 1), ("/mnt/usb", None)], "/mnt/usb/a", False, id="on yet another disk"),
    ],
)
def test_volume_on_an_excluded_disk_is_never_called_backed_up(tmp_path, values, mounts, path, is_excluded):
    home = BackupHome(tmp_path, NAS, values=MEDIA | values)
    home.file_systems += [AgentFileSystem(point, GIB, 0, unit) for point, unit in mounts]
    home.volumes = [volume(source={"local": {"path": path}})]
    home.save(100, "nas")

    assert lines_of(home)[0] == ("not backed up (backup=0)" if is_excluded else "backed up 2h ago to nas")
    assert [one.subject.partition("/")[2] for one in find_unprotected_vms(home.survey())] == ["excluded"] * is_excluded


@pytest.mark.parametrize(
    ("jobs", "saved_on", "is_reported"),
    [
        pytest.param([], "local", True, id="nightly backups"),
        pytest.param([], "hdd", False, id="nightly backups on another drive"),
        pytest.param([JOB | {"storage": "local"}], None, True, id="a job"),
        pytest.param([JOB | {"storage": "local"}, JOB | {"storage": "hdd"}], "local", False, id="a second job"),
        pytest.param([], None, False, id="no backup yet"),
    ],
)
def test_backups_on_the_volumes_own_drive_are_a_standing_finding(tmp_path, jobs, saved_on, is_reported):
    home = BackupHome(tmp_path, HDD)
    home.jobs = jobs
    if saved_on:
        home.save(100, saved_on)

    findings = find_unprotected_vms(home.survey())

    assert [(one.key, one.is_standing) for one in findings] == [
        ("vm-backup:k3s-vm-pve1/same-drive", True)
    ] * is_reported


def test_volume_on_an_added_disk_does_not_survive_in_an_archive_beside_it(tmp_path):
    home = BackupHome(tmp_path, HDD, values={"scsi1": "hdd:107/vm-107-disk-0.raw,size=50G"})
    home.file_systems.append(AgentFileSystem("/mnt/media", GIB, 0, 1))
    home.volumes = [volume(source={"local": {"path": "/mnt/media/a"}})]
    home.save(100, "hdd")

    assert lines_of(home)[1] == "the backups survive a mistake, but not a dead drive"


@pytest.mark.parametrize(
    ("added", "disks", "offered"),
    [
        ([HDD], None, "hdd"),
        ([LOCAL._replace(name="hdd")], None, None),
        ([HDD], FORBIDDEN, None),
        ([], AssertionError("no request is needed"), None),
    ],
    ids=["another disk", "the same disk", "unknown", "only the root file system"],
)
def test_job_is_offered_on_a_local_storage_only_if_it_is_on_another_disk(tmp_path, added, disks, offered):
    home = BackupHome(tmp_path, *added)
    home.volumes = []
    home.pve.disks.side_effect = disks or home.pve.disks.side_effect

    command = vm_backup_status.to_json(read(home))[107]["command"]

    assert (command and command.split("--storage ")[1].split()[0]) == offered


@pytest.mark.parametrize(
    ("added", "is_on", "words"),
    [(NAS, None, ""), (PBS, None, "--storage pbs "), (NAS, False, "--fleecing enabled=1,storage=local-lvm")],
)
def test_job_is_offered_only_where_the_nightly_backups_do_not_go(tmp_path, added, is_on, words):
    advice = advice_of(BackupHome(tmp_path, added, has_volume_backups=is_on))

    assert (words in advice, bool(advice)) == (True, bool(words))


def test_offered_job_does_not_fleece_on_thick_storage(tmp_path):
    home = BackupHome(tmp_path, NAS, has_volume_backups=False)
    home.storages["pve1"][1] = LOCAL_LVM._replace(kind="lvm")

    assert ("pvesh create" in advice_of(home), "--fleecing" in advice_of(home)) == (True, False)


@pytest.mark.parametrize(
    ("job", "second_host", "is_advised"),
    [
        pytest.param({}, [LOCAL_LVM], True, id="no fleecing"),
        pytest.param({"fleecing": {"enabled": 1}}, [LOCAL_LVM], False, id="fleecing"),
        pytest.param({}, [storage("tank", "zfspool", "images", 9, 9)], False, id="a host lacks the storage"),
        pytest.param({"node": "pve1"}, [], True, id="the job does not run there"),
    ],
)
def test_existing_job_is_told_to_fleece_if_each_of_its_hosts_can(tmp_path, job, second_host, is_advised):
    home = BackupHome(tmp_path, NAS, hosts=("pve1", "pve2"))
    home.jobs, home.storages["pve2"] = [JOB | job], second_host

    assert ("pvesh set /cluster/backup/nightly --fleecing enabled=1,storage=local-lvm" in advice_of(home)) is is_advised


def test_status_shows_the_backups_and_jobs_that_the_check_has_read(tmp_path):
    home = BackupHome(tmp_path, NAS)
    home.jobs = [JOB | {"fleecing": "1"}]
    home.save(100, "nas", is_ours=False)
    survey = home.survey()
    find_unprotected_vms(survey)
    home.pve.reset_mock()

    [status] = vm_backup_status.read_full_statuses(survey, survey.nodes)

    assert (status.last.storage, len(status.jobs)) == ("nas", 1)
    assert home.pve.mock_calls == []
