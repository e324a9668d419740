"""When a store is created, how much its writer may take, and how it gives way to the guests."""

import re
import shlex
from functools import partial

import pytest

from homelab.clients.proxmox import backup_store
from homelab.clients.proxmox.backup_store import Store
from homelab.clients.proxmox.nightly_unit import OVER_LIMIT
from homelab.errors import Refused, Unreachable
from homelab.health_checker.findings.vm_backups import find_poor_outlooks
from homelab.model import GIB, Severity, VolumeRow
from homelab.model.notice import AUTOMATIC_CHANGE
from homelab.model.settings import Request
from homelab.recovery import kept_archives
from homelab.state.records import volume_backups as records
from homelab.volume_backups import planner
from homelab.volume_backups.archive_reader import ArchiveReader
from homelab.volume_backups.place_reader import PlaceReader
from support.changes import replace
from support.fake_shell import FakeShell, done
from unit.backup_home import FIRST, HDD, LOCAL, LOCAL_LVM, NIGHT, NOON, BackupHome, storage
from unit.store_home import STORE, StoreHome, list_warnings

FORMER = "0123abcd"


@pytest.fixture
def home(tmp_path):
    return StoreHome(tmp_path)


def split_writer(command):
    """Return the name of the archive whose blocks the writer shares, and the GiB that it leaves free."""
    match = re.search(r"\.part (?:\S+/dump/(\S+)|['\"]+) (\d+)", command)
    return match[1] or "", int(match[2]) / GIB


def find_problem(home):
    return records.find_last_problem(home.open().journal, FIRST)


def refusal(status):
    return Refused("bash", "mkfs.xfs is missing", status=status)


# --- creation ---------------------------------------------------------------------------------------------------------


def test_first_backup_of_a_large_vm_creates_a_store_as_large_as_its_pool_allows_and_tells_the_owner_once(home):
    context = home.open()

    command = home.take_turn(context)

    assert home.scripts == [("create", 300 - 80 + 2)]
    assert split_writer(command) == ("", 300 - 220)
    assert [problem.what for problem in list_warnings(context)] == [
        f"homelab has added the storage {STORE} for the nightly backups"
    ]

    first = home.save(NIGHT, STORE, gib=75)
    home.follow()
    home.go_to(NIGHT + 1)
    context = home.open()
    assert split_writer(home.take_turn(context))[0] == first.rpartition("/")[2]
    assert list_warnings(context) == []


@pytest.mark.parametrize(("gib", "added"), [(7, []), (70, [HDD])], ids=["a small VM", "a large disk"])
def test_no_store_is_created_beside_a_folder_with_room_for_eight_archives(tmp_path, gib, added):
    home = StoreHome(tmp_path, *added)
    home.hold(gib)

    assert (" folder /" in home.take_turn(), home.scripts) == (True, [])


@pytest.mark.parametrize("percent", [81, 0], ids=["nearly full", "unknown"])
def test_pool_gets_no_backup_unless_a_fifth_of_its_metadata_is_known_to_be_free(home, percent):
    home.metadata_percent = percent

    assert (home.take_turn(), home.scripts) == ("", [])
    assert "cannot use local-lvm on pve1, because its metadata" in find_problem(home).cure


def test_store_that_another_machine_has_created_is_no_news(home):
    home.add_store(75)
    home.save(99, STORE, gib=75)
    context = home.open()

    assert (bool(home.take_turn(context)), list_warnings(context)) == (True, [])


def test_disabled_store_stays_disabled(home):
    home.add_store(is_active=False, is_enabled=False)

    assert (home.take_turn(), home.scripts) == ("", [])


@pytest.mark.parametrize("is_known", [True, False], ids=["from the journal", "from its volume"])
def test_removed_store_is_not_brought_back_and_the_alert_says_how_to_allow_it_again(home, is_known):
    if is_known:
        records.record_store(home.open().journal, STORE, exists=True)
    home.script_error = refusal(backup_store.ENTRY_WITHDRAWN)

    for night in (0, 1):
        home.go_to(NIGHT + night)
        assert home.take_turn() == ""

    assert len(home.scripts) == (0 if is_known else 1)
    assert f"pvesm set {STORE} --disable 0" in find_problem(home).cure


@pytest.mark.parametrize(("gib", "is_backed_up"), [(30, True), (70, False)])
def test_failure_of_the_script_is_named_whether_or_not_another_place_has_room(home, gib, is_backed_up):
    home.hold(gib)
    home.script_error = refusal(1)

    assert bool(home.take_turn()) is is_backed_up
    problems = [finding.problem for finding in find_poor_outlooks(home.survey())] or [find_problem(home)]
    assert [(STORE in problem.what, problem.why) for problem in problems] == [(True, "mkfs.xfs is missing")]


def test_store_that_proxmox_does_not_activate_gets_no_archive(home, monkeypatch):
    monkeypatch.setattr(home, "add_store", partial(home.add_store, is_active=False))

    assert (home.take_turn(), "is not active" in find_problem(home).what) == ("", True)


@pytest.mark.parametrize(
    ("error", "is_removed"),
    [(None, False), (refusal(backup_store.NO_VOLUME), True), (refusal(1), False), (Unreachable("pve1", "no"), False)],
    ids=["mounted", "gone", "damaged", "unknown"],
)
def test_entry_of_an_inactive_store_is_removed_only_if_its_volume_is_known_to_be_gone(home, error, is_removed):
    home.hold(10)
    home.add_store(is_active=False)
    home.script_error = error

    assert home.take_turn()
    assert (home.scripts[0][0], ("pve1", f"pvesm remove {STORE}") in home.commands) == ("attach", is_removed)


def test_store_of_a_pool_that_cannot_be_read_is_no_place(home):
    home.add_store()
    home.storages["pve1"][1] = LOCAL_LVM._replace(is_active=False)

    assert [place.storage.name for place in PlaceReader(ArchiveReader(home.open())).list_places()] == ["local"]


def test_folder_and_store_on_one_zfs_pool_have_its_measured_room(tmp_path):
    home = BackupHome(tmp_path)
    home.storages["pve1"] = [
        storage("local", "dir", "backup", 300, 330),
        storage("local-zfs", "zfspool", "images", 300, 470),
        storage("homelab-local-zfs-pve1", "dir", "backup", 50, 100),
    ]
    home.contents["pve1", "local-zfs"] = [VolumeRow("local-zfs:vm-107-disk-1", "images", 900 * GIB, 107)]
    home.save(99, gib=30)

    places = PlaceReader(ArchiveReader(home.open())).list_places()

    assert [place.room_bytes / GIB for place in places] == [300 - 500 / 5] * 2


# --- history ----------------------------------------------------------------------------------------------------------


def test_store_without_room_deletes_nothing_before_a_backup_and_names_its_figures_and_older_archives(home):
    home.add_store(87, pool_free_gib=81)
    *older, newest = [home.save(day, STORE, gib=75) for day in (97, 98, 99)]

    assert (home.take_turn(), home.deleted_days) == ("", [])

    problem = find_problem(home)
    assert problem.why == "local-lvm on pve1 has 81 GiB free, and 80 GiB have to stay free"
    assert problem.cure.splitlines()[-2:] == [f"  pvesm free {volume}" for volume in older]
    assert ("cannot go back" in problem.cure, newest in problem.cure) == (True, False)


@pytest.mark.parametrize(
    ("situation", "deleted"),
    [("room", []), ("little room", [88, 89]), ("snapshots", []), ("a restore's scratch image", []), ("a failure", [])],
)
def test_store_with_little_room_loses_its_two_oldest_archives_after_a_success(home, situation, deleted):
    home.add_store(87, pool_free_gib=100 if situation == "room" else 99)
    for day in range(88, 100):
        home.save(day, STORE, gib=75)
    assert home.take_turn()
    if situation != "a failure":
        home.save(NIGHT, STORE, gib=75)
    home.printed = "monday" if situation == "snapshots" else ""
    home.pools = {"homelab-scratch-pve1"} if situation == "a restore's scratch image" else set()

    context = home.follow()

    assert (home.deleted_days, len(list_warnings(context))) == (deleted, bool(deleted))


def test_owner_is_told_only_the_first_time_that_history_yields(home):
    home.add_store(87)
    for day in range(88, 100):
        home.save(day, STORE, gib=75)
    steps = []
    for day in (NIGHT, NIGHT + 1):
        context = back_up_night(home, day, 87, pool_free_gib=90)
        steps.append((home.deleted_days, [call.args[1] for call in context.report.warn.mock_calls]))

    assert steps == [([88, 89], [AUTOMATIC_CHANGE]), ([90, 91], [])]


def back_up_night(home, day, used_gib, **state):
    """Let a backup succeed, after which the store holds this much. Return the context of the run that sees it."""
    home.go_to(day)
    assert home.take_turn()
    home.save(day, STORE, gib=75)
    home.add_store(used_gib, **state)
    home.go_to(day + 0.01)
    return home.follow()


def list_stops(home):
    return [finding.problem for finding in find_poor_outlooks(home.survey()) if finding.severity is Severity.ERROR]


@pytest.mark.parametrize(("log", "is_told"), [(f"cannot write x: {OVER_LIMIT}", True), ("ERROR: interrupted", False)])
def test_backup_that_has_hit_its_limit_is_reported_by_the_morning_with_the_newest_archive_as_the_last_resort(
    home, log, is_told
):
    home.add_store(87)
    saved = [home.save(day, STORE, gib=75) for day in (98, 99)]
    home.take_turn()
    home.pve.root.side_effect = lambda _host: FakeShell(lambda words, *_: done(log if "journalctl" in words else ""))
    home.follow()
    assert list_stops(home) == []

    home.go_to(NIGHT + 0.15)

    erased = [re.findall(r"pvesm free (\S+)", problem.cure) for problem in list_stops(home)]
    assert erased == [saved] * is_told


def test_backup_that_has_hit_its_limit_goes_elsewhere_in_the_same_night_without_an_alert(home):
    home.hold(30)
    home.take_turn()
    home.printed = OVER_LIMIT
    home.follow()
    home.go_to(NIGHT + 0.1)

    assert "/var/lib/vz/dump/" in home.take_turn()
    home.save(NIGHT + 0.1)
    home.follow()
    home.go_to(NOON)
    assert list_stops(home) == []


@pytest.mark.parametrize("situation", ["it lasts", "another machine has made a backup", "backups are off", "status"])
def test_lack_of_room_is_an_alert_on_the_first_morning_for_as_long_as_nothing_else_says_or_ends_it(home, situation):
    home.add_store(87, pool_free_gib=81)
    home.save(90, STORE, gib=75)
    home.take_turn()
    home.go_to(NIGHT + 0.15)
    if situation == "another machine has made a backup":
        home.save(NIGHT + 0.1, STORE)
    home.change_backup_settings(covers_volumes=situation != "backups are off")
    if situation == "status":  # it reports that the volumes have no recent backup
        home.settings = replace(home.settings, request=Request())

    assert list_stops(home) == [find_problem(home)] * (situation == "it lasts")


def test_snapshots_are_named_before_the_archives_whose_blocks_they_hold(home):
    home.add_store(87, pool_free_gib=81)
    older = home.save(98, STORE, gib=75)
    home.save(99, STORE, gib=75)
    home.printed = "monday"

    home.take_turn()

    assert re.findall(r"(?m)^  (.*)", find_problem(home).cure) == ["lvremove -y pve/monday", f"pvesm free {older}"]


# --- warnings ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("gib", "pool_free_gib", "is_warned"),
    [(70, 300, False), (70, 199, False), (70, 198, True), (149, 243, False)],
    ids=["plenty", "just enough, with the VM's own growth", "not quite", "its disks are nearly full"],
)
def test_owner_is_warned_once_a_vm_that_is_30_percent_larger_would_not_fit(home, gib, pool_free_gib, is_warned):
    home.hold(gib)
    home.add_store(pool_free_gib=pool_free_gib)

    assert home.take_turn()
    assert [finding.problem.what for finding in find_poor_outlooks(home.survey())] == [
        f"the backups of {FIRST} will run out of room"
    ] * is_warned


def test_lack_of_room_names_whatever_of_homelabs_takes_it(home):
    home.add_store(220, pool_free_gib=81)
    former = home.save(90, STORE, gib=75, uuid=FORMER)
    held = home.save(91, STORE, gib=75, is_protected=True)
    newest = home.save(99, STORE, gib=10)
    aside = "/var/lib/rancher/k3s/storage/db.before-2027"
    home.k3s.guests.connect_once.side_effect = lambda *_: FakeShell(lambda *_: done(f"{aside}\0"))

    assert home.take_turn() == ""

    lines = [shlex.split(line) for line in find_problem(home).cure.splitlines() if line.startswith(" ")]
    assert lines[0][-3:] == ["ssh", FIRST, f"sudo rm -rf {aside}"]
    assert [words[-1] for words in lines[1:]] == [former, "0", held]
    assert newest not in find_problem(home).cure


# --- a full pool ------------------------------------------------------------------------------------------------------


@pytest.fixture
def full_home(home):
    """Last night's backup is over, and the store has four archives."""
    back_up_night(home, NIGHT, 81)
    home.go_to(NOON)
    for day in (97, 98, 99):
        home.save(day, STORE, gib=75)
    return home


@pytest.mark.parametrize(
    ("free_gib", "deleted"), [(41, []), (39, [97, 98]), (35, [97, 98, 99]), (1, [97, 98, 99, 100])]
)
def test_full_pool_loses_half_of_its_archives_at_a_time_until_it_has_room(full_home, free_gib, deleted):
    full_home.add_store(81, pool_free_gib=free_gib)

    context = full_home.take_turn_in_full_pool()

    assert (full_home.deleted_days, len(list_warnings(context))) == (deleted, bool(deleted))


def test_pool_that_is_filling_is_looked_at_again_at_once(full_home):
    for free_gib in (44, 39):
        full_home.add_store(81, pool_free_gib=free_gib)
        full_home.take_turn_in_full_pool()

    assert full_home.deleted_days == [97, 98]


def test_pool_that_returns_its_room_slowly_loses_no_further_archive(full_home):
    full_home.add_store(81, pool_free_gib=10)
    full_home.frees_gib = 0
    began = full_home.clock.now()

    def list_storages(host):
        local, pool, store = full_home.storages[host]
        returned_bytes = int((full_home.clock.now() - began) * GIB / 8)
        return [local, pool._replace(free_bytes=pool.free_bytes + returned_bytes), store]

    full_home.pve.storages.side_effect = list_storages
    full_home.take_turn_in_full_pool()

    assert full_home.deleted_days == [97, 98]


def test_pool_that_has_run_full_is_relieved_although_sync_reports_the_old_error(full_home):
    full_home.add_store(81, pool_free_gib=37)
    run = full_home.pve.run_backup_command.side_effect

    def fail_to_sync(host, words):
        if words[0] == "sync":
            raise Refused("sync", "No space left on device", status=1)
        run(host, words)

    full_home.pve.run_backup_command.side_effect = fail_to_sync
    full_home.take_turn_in_full_pool()

    assert full_home.deleted_days == [97, 98]


def test_pool_that_can_no_longer_be_measured_loses_no_further_archive(full_home):
    full_home.add_store(81, pool_free_gib=1)
    full_home.pve.storages.side_effect = lambda host: [LOCAL] if full_home.deleted_days else full_home.storages[host]

    (problem,) = list_warnings(full_home.take_turn_in_full_pool())

    assert (full_home.deleted_days, "deleted 2 nightly backups" in problem.what) == ([97, 98], True)


@pytest.mark.parametrize(("free_gib", "deleted"), [(50, []), (39, [97, 98])], ids=["it has made room", "it has not"])
def test_store_is_measured_again_after_the_relief_of_a_folder_has_failed(full_home, free_gib, deleted):
    full_home.add_store(81, pool_free_gib=39)
    full_home.storages["pve1"].append(HDD._replace(free_bytes=GIB))
    full_home.contents["pve1", "hdd"] = [VolumeRow("hdd:108/vm-108-disk-0.raw", "images", GIB, 108)]
    full_home.save(90, "hdd")
    run = full_home.pve.run_backup_command.side_effect

    def lose_the_answer(host, words):
        if "/mnt/pve/hdd/" in words[-1]:
            full_home.add_store(81, pool_free_gib=free_gib)
            raise Unreachable(host, "the connection was lost")
        run(host, words)

    full_home.pve.run_backup_command.side_effect = lose_the_answer
    full_home.take_turn_in_full_pool()

    assert full_home.deleted_days == deleted


def test_relief_needs_no_record_of_the_backups_and_is_reported_as_a_change(home):
    home.go_to(NOON)
    home.add_store(81, pool_free_gib=39)
    home.save(99, STORE)

    (call,) = home.take_turn_in_full_pool().report.warn.mock_calls

    assert (home.deleted_days, call.args[1]) == ([99], AUTOMATIC_CHANGE)


@pytest.mark.parametrize("has_entry", [False, True], ids=["removed", "disabled"])
def test_store_without_a_storage_is_named_but_not_touched_by_the_relief_and_by_destroy(home, has_entry):
    home.go_to(NOON)
    home.add_store(pool_free_gib=39, is_active=False, is_enabled=False)
    home.pve.storage_settings.return_value += [{"storage": STORE}] * has_entry
    home.printed = "pve/homelab-backups-data"

    (problem,) = list_warnings(home.take_turn_in_full_pool())

    assert (home.commands, home.scripts) == ([], [])
    assert kept_archives.describe(home.open(), names=[FIRST]).startswith(problem.cure)
    assert problem.cure.endswith("lvremove -y pve/homelab-backups-data")
    assert ("pvesm remove" in problem.cure) is has_entry


def test_snapshots_of_the_store_keep_every_archive_and_are_named(full_home):
    full_home.add_store(81, pool_free_gib=1)
    full_home.printed = "  monday\n"

    (problem,) = list_warnings(full_home.take_turn_in_full_pool())

    assert (full_home.deleted_days, problem.cure.endswith("lvremove -y pve/monday")) == ([], True)


def test_protected_archive_and_the_last_of_a_lost_vm_stay_in_a_full_pool_and_come_with_their_commands(full_home):
    kept = [full_home.save(80, STORE, uuid=FORMER), full_home.save(90, STORE, is_protected=True)]
    full_home.add_store(81, pool_free_gib=1)

    problem = list_warnings(full_home.take_turn_in_full_pool())[-1]

    assert full_home.deleted_days == [97, 98, 99, 100]
    assert all(f"pvesm free {volume}" in problem.cure for volume in kept)


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "just over"])
def test_running_backup_is_cancelled_before_any_archive_goes(full_home, is_running):
    full_home.go_to(NIGHT + 1)
    assert full_home.take_turn()
    full_home.add_store(81, pool_free_gib=39)

    def cancel(*_):
        full_home.add_store(81, pool_free_gib=50 if is_running else 39)
        return is_running

    full_home.pve.cancel_nightly_backup.side_effect = cancel
    full_home.take_turn_in_full_pool()

    assert full_home.deleted_days == ([] if is_running else [97, 98])
    assert bool(find_problem(full_home)) is is_running


# --- what stays -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("situation", "is_named", "last_line"),
    [
        ("all backups end", True, "lvremove -y pve/homelab-backups-data"),
        ("it has another cluster's archive", False, "pvesm free"),
        ("one VM is deleted", False, "pvesm free"),
        ("a recovery has begun", True, "takes 81 GiB of its pool."),
        ("its pool cannot be read", True, "takes 81 GiB of its pool."),
    ],
)
def test_store_that_stays_is_named_with_its_real_usage_and_its_removal(home, situation, is_named, last_line):
    home.add_store(81)
    for day in (98, 99):
        home.save(day, STORE, gib=75)
    if situation == "it has another cluster's archive":
        home.saved_configs[home.save(97, STORE, uuid=FORMER)] = None
    if situation == "its pool cannot be read":
        del home.storages["pve1"][1]

    text = kept_archives.describe(
        home.open(),
        vms=[home.vm],
        names=() if situation == "one VM is deleted" else [FIRST],
        may_be_recovering=lambda: situation == "a recovery has begun",
    )

    assert text.startswith("homelab keeps 2 nightly backups, which")
    assert ("takes 81 GiB" in text, last_line in text.splitlines()[-1]) == (is_named, True)


def test_commands_for_a_store_on_zfs_name_its_dataset():
    store = Store(storage("local-zfs", "zfspool", "images", 1, 1)._replace(host="pve-a"), {"pool": "rpool/data"})
    unit = r"mnt-pve-homelab\x2dlocal\x2dzfs\x2dpve\x2da.mount"

    assert list(map(shlex.split, backup_store.list_removal_lines(store))) == [
        ["pvesm", "remove", "homelab-local-zfs-pve-a"],
        ["systemctl", "disable", "--now", unit],
        ["rm", f"/etc/systemd/system/{unit}"],
        ["zfs", "destroy", "-r", "rpool/data/homelab-backups"],
    ]
    assert backup_store.format_snapshot_query(store)[-1] == "rpool/data/homelab-backups"
    assert backup_store.list_snapshot_removal_lines(store, ["a/b@c"]) == ["zfs destroy a/b@c"]


# --- what `schedule` and the alert say --------------------------------------------------------------------------------


def preview(home):
    survey = home.survey()
    return planner.preview(survey.context, home.k3s, survey.data.facts)


def test_schedule_announces_no_store_if_the_pool_has_one_already(home):
    home.add_store()

    assert (f"nightly to {STORE}." in preview(home), "adds a storage" in preview(home)) == (True, False)


def test_schedule_names_a_vm_that_fits_nowhere(home):
    home.hold(500)

    assert preview(home).startswith(f"homelab will not back up {FIRST}: no storage for backups has room")


def test_store_that_its_metadata_rules_out_is_not_called_unmounted(home):
    home.add_store()
    home.metadata_percent = 90

    assert home.take_turn() == ""
    assert ("is 90% full" in find_problem(home).cure, "mounted" in find_problem(home).cure) == (True, False)


def test_full_pool_with_only_a_protected_archive_loses_nothing_and_is_reported(home):
    home.take_turn()
    home.go_to(NOON)
    held = home.save(NIGHT, STORE, is_protected=True)
    home.follow()
    home.add_store(81, pool_free_gib=1)

    (problem,) = list_warnings(home.take_turn_in_full_pool())

    assert (home.deleted_days, problem.cure.endswith(f"pvesm free {held}")) == ([], True)
