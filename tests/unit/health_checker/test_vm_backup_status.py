"""What `status` says about the apps' data, and which job it offers."""

import pytest

from homelab.cli.commands.status.app_data import list_lines
from homelab.clients.proxmox import backup_store
from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.health_checker import vm_backup_status
from homelab.health_checker.findings import vm_backups
from homelab.health_checker.findings.vm_backups import find_unprotected_vms
from homelab.model import DAY_S, GIB
from homelab.model.settings import OffsiteConfig
from support.changes import replace
from unit.backup_home import (
    FIRST,
    FORBIDDEN,
    HDD,
    HOST_NAME,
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
from unit.builders import k3s_node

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


DB_SAVED = "the volume apps/db: backed up 2h ago to nas"
WIKI_OUTSIDE = "the volume apps/wiki: not covered by homelab (outside its VMs)"


@pytest.mark.parametrize(
    ("wiki", "line"),
    [
        pytest.param(
            volume("wiki", (), source={"csi": {"driver": "driver.longhorn.io"}}),
            "the volume apps/wiki: not covered by homelab (Longhorn)",
            id="Longhorn",
        ),
        pytest.param(volume("wiki", (), source={"nfs": {"path": "/wiki"}}), WIKI_OUTSIDE, id="NFS"),
        pytest.param(volume("wiki", source={"hostPath": {"path": "/mnt/nas/wiki"}}), WIKI_OUTSIDE, id="a share"),
        pytest.param(volume("wiki", source={"local": {"path": "/mnt/tank/wiki"}}), WIKI_OUTSIDE, id="a controller"),
        pytest.param(volume("wiki", ("metal",)), WIKI_OUTSIDE, id="a machine outside .env"),
        pytest.param(volume("wiki", (SECOND,)), "the volume apps/wiki: unknown (its VM cannot be read)", id="off"),
    ],
)
def test_data_that_no_archive_has_is_named_beside_the_rest_and_alone(tmp_path, wiki, line):
    home = BackupHome(tmp_path, NAS, values={"hostpci0": "01:00", "agent": "1"})
    home.add_second_vm(is_off=True)
    home.members.append(k3s_node("metal", labels={HOST_NAME: "metal"}, system_uuid="another"))
    home.fstab = "nas:/apps /mnt/nas nfs defaults"
    home.file_systems += [AgentFileSystem("/var/lib/rancher", 0, 0, 20), AgentFileSystem("/mnt/tank", 0, 0)]
    home.volumes.append(wiki)
    home.save(100, "nas")
    assert lines_of(home) == [line, DB_SAVED, HOST_SURVIVED]
    assert "known to have the volume apps/wiki." in vm_backup_status.describe(read(home), home.clock.now())[0]

    home.volumes = [wiki]
    assert lines_of(home) == [line]


def test_volume_that_may_be_on_two_vms_is_not_backed_up_by_the_archive_of_one(tmp_path):
    home = BackupHome(tmp_path, NAS, hosts=("pve1", "pve2"))
    home.add_second_vm()
    home.volumes = [volume(nodes=(FIRST, SECOND))]
    home.save(100, "nas")

    assert lines_of(home)[0] == "not backed up yet; the schedule will use nas"


@pytest.mark.parametrize(
    ("saved", "line"),
    [
        pytest.param([(100, "nas", True), (100.05, "local", False)], "2h ago to nas", id="ours is safer"),
        pytest.param([(100, "nas", False), (100.05, "local", True)], "2h ago to nas", id="the owner's is safer"),
        pytest.param([(97, "nas", True), (100, "local", False)], "2h ago to local on pve1", id="the safer one is old"),
        pytest.param([(99, "local", True), (100, "local", False)], "2h ago to local on pve1", id="equally safe"),
    ],
)
def test_safer_of_two_recent_backups_counts(tmp_path, saved, line):
    home = BackupHome(tmp_path, NAS)
    for day, name, is_ours in saved:
        home.save(day, name, is_ours=is_ours)

    assert lines_of(home)[0] == f"backed up {line}"


def test_job_that_has_stopped_is_reported_although_our_backups_have_taken_over(tmp_path):
    home = BackupHome(tmp_path, NAS)
    home.jobs = [JOB]
    home.save(100, "nas", is_ours=False)
    find_unprotected_vms(home.survey())
    home.save(103, "nas")
    home.go_to(103.5)

    assert [one.subject for one in find_unprotected_vms(home.survey())] == [f"{FIRST}/overdue"]


@pytest.mark.parametrize(
    ("added", "settings", "words"),
    [
        pytest.param([], {}, "Connect a NAS", id="nothing else"),
        pytest.param([HDD], {}, "The next nightly backup will go to hdd on pve1.", id="a free drive"),
        pytest.param([HDD._replace(free_bytes=GIB)], {}, "skip hdd on pve1", id="a full drive"),
        pytest.param([LOCAL._replace(name="hdd")], {}, "the storage hdd is mounted on pve1", id="an unmounted drive"),
        pytest.param([NAS._replace(is_active=False)], {}, "the storage nas is mounted", id="a dead NAS"),
        pytest.param([NAS._replace(is_active=False, is_enabled=False)], {}, "Connect a NAS", id="a disabled NAS"),
        pytest.param([PBS], {}, "job of yours can use the storage pbs", id="a backup server"),
        pytest.param([NAS], {"recipients": ("age1",)}, "BACKUP_RECIPIENTS, the backups skip the storage nas", id="age"),
        pytest.param([HDD], {"covers_volumes": False}, "let a backup job use it", id="no nightly backups"),
    ],
)
def test_advice_is_about_the_next_backup_and_names_a_skipped_storage(tmp_path, added, settings, words):
    home = BackupHome(tmp_path, *added)
    home.change_backup_settings(**settings)
    home.save(100)

    (finding,) = find_unprotected_vms(home.survey())

    assert (words in finding.problem.cure, "Connect" in finding.problem.cure) == (
        True,
        "Connect" in words or words.startswith("let"),
    )


def test_status_says_how_far_back_the_backups_reach_and_what_room_is_left(tmp_path):
    home = BackupHome(tmp_path, NAS)
    for day in (68, 99, 100):
        home.save(day, "nas")

    assert lines_of(home)[0] == "backed up 2h ago to nas; the oldest is 32d old"
    assert "may take another 1700 GiB of nas." in vm_backup_status.describe(read(home), home.clock.now())[0]


@pytest.mark.parametrize(
    ("other_day", "reach"), [(92.9, "the oldest is 7d old"), (61, "each VM's oldest is 7d to 39d old")]
)
def test_status_does_not_hide_the_older_archive_of_another_vm(tmp_path, other_day, reach):
    home = BackupHome(tmp_path, NAS)
    for day in (93, 100):
        home.save(day, "nas")
    (first,) = read(home)
    other = first._replace(oldest_at=int(other_day * DAY_S))

    assert list_lines([first, other], home.clock.now())[0] == f"backed up 2h ago to nas; {reach}"


def test_store_is_not_offered_for_a_job(tmp_path):
    store = HDD._replace(name=backup_store.format_name(LOCAL_LVM.name, "pve1"))
    home = BackupHome(tmp_path, store, has_volume_backups=False)

    assert [one.name for one in read(home)[0].uncovered.storages] == ["local"]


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


@pytest.mark.parametrize("has_copy", [True, False])
def test_fresh_offsite_copy_ends_the_warning_of_a_dead_drive_and_none_is_offered_twice(tmp_path, monkeypatch, has_copy):
    monkeypatch.setattr(vm_backups, "has_fresh_copy", lambda *_: has_copy)
    home = BackupHome(tmp_path)
    home.settings = replace(home.settings, offsite=OffsiteConfig("s3:https://s3.example.org/home"))
    home.save(100)
    home.go_to(100.5)

    cures = [one.problem.cure for one in find_unprotected_vms(home.survey())]

    assert [cure.endswith("The next nightly backup will go there.") for cure in cures] == [True] * (not has_copy)
