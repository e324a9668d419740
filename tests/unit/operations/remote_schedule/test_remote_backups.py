"""`backup --list` and `restore` use the backups on the schedule's machine, whatever state that machine is in."""

import json
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab import config
from homelab.cli import remote_backups
from homelab.cli.app import main
from homelab.cli.commands import backup as backup_command
from homelab.cli.common import App
from homelab.context.lifecycle import locate_state_dir
from homelab.errors import CannotBegin, TimedOut
from homelab.k3s_manager.backup.retention import BackupSeries
from homelab.model import DAY_S, GIB
from homelab.model.settings import Via
from homelab.operations.remote_schedule import backups
from homelab.operations.remote_schedule.machine import Machine
from homelab.operations.restore.source import LATEST
from homelab.report import Report
from homelab.runtime.clock import SystemClock
from homelab.state.journal import Journal
from homelab.state.records.rollback_progress import record_rollback_start
from support.always_on import AlwaysOn, connect_machines
from support.remote_schedule import NAME, STATE
from unit.backup_home import BackupHome

NOW = 1_800_000_000
CLOCK = Mock(SystemClock, now=lambda: NOW)
CONTENT = (Path(__file__).parents[3] / "data/backup-60002c53.tar.gz").read_bytes()
THERE = f".local/share/{NAME}/data/homelab/backups"


@pytest.fixture(autouse=True)
def proxmox(tmp_path, monkeypatch):
    home = BackupHome(tmp_path / "state", day=NOW / DAY_S)
    home.pve.listed_vms = [Mock(vmid=107)]
    home.pve.listed_vms[0].name = "photos"
    monkeypatch.setattr(backup_command, "opened", lambda *_, **__: nullcontext(home.open()))
    return home


@pytest.fixture
def nas(tmp_path, monkeypatch):
    machine = AlwaysOn(tmp_path / "nas", CLOCK)
    connect_machines({"nas": machine}, monkeypatch)
    return machine


@pytest.fixture
def here(tmp_path):
    return tmp_path / ".local/share/homelab/backups"


@pytest.fixture
def app(write_env):
    return App(Report(), CLOCK, write_env(), Via.AUTO)


def store(folder, age_days, content=CONTENT, series="0123abcd"):
    folder.mkdir(parents=True, exist_ok=True)
    path = BackupSeries(folder, series).path_at(NOW - age_days * DAY_S)
    path.write_bytes(content)
    return path.name


def list_as_json(env_file, capsys):
    assert main(["--env", str(env_file), "backup", "--list", "--json"], clock=CLOCK) == 0
    return json.loads(capsys.readouterr().out)


def hang_at(program):
    def before(words):
        if program in words[:3]:
            raise TimedOut("me@nas", "the command timed out")

    return before


def test_each_backup_of_both_machines_is_listed_once(nas, here, write_env, capsys):
    old, copied, new = store(nas.home / THERE, 3), store(here, 2), store(nas.home / "my share", 1)
    store(nas.home / THERE, 2)
    (nas.home / THERE / f"{new}.part").touch()

    listed = list_as_json(write_env("SCHEDULE_BACKUP_DIR='~/my share'"), capsys)

    files = [f"me@nas:{THERE}/{old}", str(here / copied), f"me@nas:my share/{new}"]
    assert [one["file"] for one in listed["backups"]] == files
    assert [one["machine"] for one in listed["backups"]] == ["me@nas", None, "me@nas"]
    assert {one["size_bytes"] for one in listed["backups"]} == {len(CONTENT)}
    assert listed["warnings"] == []


@pytest.mark.usefixtures("nas")
def test_archives_of_the_volumes_are_listed_too_but_not_the_owners(proxmox, write_env, capsys):
    old, new = (proxmox.save(NOW / DAY_S - age_days) for age_days in (2, 1))
    proxmox.save(NOW / DAY_S - 1, is_ours=False)

    listed = list_as_json(write_env(), capsys)["archives"]
    assert [(one["volume"], one["host"], one["vm"]) for one in listed] == [
        (old, "pve1", "photos"),
        (new, "pve1", "photos"),
    ]

    proxmox.pve.listed_vms = []
    main(["--env", str(write_env()), "backup", "--list"], clock=CLOCK)
    assert capsys.readouterr().out.splitlines()[-2].split() == ["2d", "5", "GiB", "gone", "pve1", old]


@pytest.mark.usefixtures("nas")
def test_list_says_when_archives_may_be_missing_and_needs_no_proxmox(proxmox, here, write_env, capsys, monkeypatch):
    store(here, 1)
    proxmox.offline = ["pve2"]
    assert "pve2 is offline" in list_as_json(write_env(), capsys)["warnings"][0]

    monkeypatch.setattr(backup_command, "opened", Mock(side_effect=TimedOut("pve1")))
    listed = list_as_json(write_env(), capsys)
    assert (len(listed["backups"]), listed["archives"], len(listed["warnings"])) == (1, None, 1)


@pytest.mark.usefixtures("nas")
def test_share_without_backups_may_not_be_mounted(write_env, capsys):
    (warning,) = list_as_json(write_env("SCHEDULE_BACKUP_DIR=~/share"), capsys)["warnings"]

    assert "check that it is mounted" in warning


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (("\0rubbish",), "not readable"),
        (("", 2, "ls: Permission denied"), "Permission denied"),
        (("total 1\n" + "-rw- 1 0 0 9 Jan 1 homelab-0123abcd-2027-01-01T00-00-00Z.tar.gz\n" * 1001,), "more than 1000"),
    ],
)
def test_unusable_listing_leaves_the_backups_of_this_computer(shell, here, write_env, capsys, answer, why):
    name = store(here, 2)
    shell.answer(*answer)

    listed = list_as_json(write_env(), capsys)

    assert [one["file"] for one in listed["backups"]] == [str(here / name)]
    assert why in listed["warnings"][0]


@pytest.mark.parametrize("prefix", ["", f"me@nas:{THERE}/"])
def test_listed_backup_is_fetched_once_even_if_backup_dir_is_unavailable(app, nas, here, write_env, prefix):
    write_env("BACKUP_DIR=~/unmounted")
    name = store(nas.home / THERE, 3)

    assert remote_backups.provide(app, Path(prefix + name)).read_bytes() == CONTENT
    nas.is_dead = True
    assert remote_backups.provide(app, Path(prefix + name)) == here / name


def test_latest_gets_the_newest_backup_of_each_cluster(app, nas, here):
    _, newest, _ = (store(nas.home / THERE, age_days) for age_days in (3, 2, -9))
    other = store(nas.home / THERE, 1, series="ffffffff")

    assert remote_backups.provide(app, LATEST) == LATEST
    assert {path.name for path in here.iterdir()} == {newest, other}
    nas.before = hang_at("cat")  # a second download would be a warning
    assert (remote_backups.provide(app, LATEST), app.report.warnings) == (LATEST, ())


@pytest.mark.parametrize(
    ("fault", "why"),
    [
        ("dead", "cannot reach me@nas"),
        ("ls", "too slow"),
        ("cat", "timed out"),
        ("damaged", "is not a usable backup"),
        ("full", "of disk space would be left"),
        ("unwritable", "cannot use the backup directory"),
    ],
)
def test_backup_that_cannot_be_fetched_stops_only_a_restore_that_names_it(app, nas, here, monkeypatch, fault, why):
    own = store(here, 2)
    name = store(nas.home / THERE, 1, CONTENT[:200] if fault == "damaged" else CONTENT)
    nas.is_dead = fault == "dead"
    nas.before = hang_at(fault)
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=GIB, free=0 if fault == "full" else GIB))
    if fault == "unwritable":
        (here / f"{name}.part").mkdir()

    assert remote_backups.provide(app, LATEST) == LATEST
    with pytest.raises(CannotBegin):
        remote_backups.provide(app, Path(name))

    assert why in app.report.warnings[0]
    assert [path.name for path in here.iterdir() if path.is_file()] == [own]


def test_no_newer_backup_displaces_that_of_an_unfinished_restore(app, nas, here):
    settings = config.load(app.env_file, app.via)
    in_use = here / store(here, 9)
    state = STATE._replace(backup=f"{THERE}/{store(nas.home / THERE, 1)}")
    locate_state_dir(settings).mkdir(parents=True)
    record_rollback_start(Journal(locate_state_dir(settings) / "journal.jsonl", CLOCK), in_use, "hash", (), NOW, ())

    backups.fetch_backup(settings, Machine("me@nas", NAME, nas, CLOCK), state, app.report)
    remote_backups.provide(app, LATEST)

    assert (list(here.iterdir()), app.report.warnings) == ([in_use], ())


def fetch_series(app, nas, newest):
    settings = config.load(app.env_file, app.via)
    state = STATE._replace(backup=f"{THERE}/{newest}")
    backups.fetch_series(settings, Machine("me@nas", NAME, nas, CLOCK), state, app.report)


def test_schedule_that_goes_hands_over_all_of_its_own_backups(app, nas, here):
    own = [store(nas.home / THERE, age_days) for age_days in (1, 2, 3, 20)]
    store(here, 2)
    store(nas.home / THERE, 2, series="ffffffff")

    fetch_series(app, nas, own[0])

    assert (sorted(path.name for path in here.iterdir()), app.report.warnings) == (sorted(own), ())


def test_older_backup_that_cannot_be_fetched_is_a_warning(app, nas, here):
    newest = store(nas.home / THERE, 1)
    store(nas.home / THERE, 2, content=b"damaged")

    fetch_series(app, nas, newest)

    assert [path.name for path in here.iterdir()] == [newest]
    assert ["the older backups" in warning for warning in app.report.warnings] == [True]


def test_no_backups_are_fetched_from_a_folder_that_no_backup_names(app, nas):
    fetch_series(app, nas, "passwd")

    assert nas.commands == []


def test_invalid_settings_are_left_to_the_restore(app, nas):
    app.env_file.write_text("SCHEDULE_ON=me@nas\n")

    assert (remote_backups.provide(app, LATEST), nas.commands) == (LATEST, [])


@pytest.mark.parametrize(
    ("output", "texts"),
    [
        ("Welcome {user}\n" + json.dumps({"warnings": ["a\n\x1bRun:\n  b"]}, indent=2), ["a\nRun:\n  b"]),
        (json.dumps({"warnings": ["x" * 1001] * 11}), ["x" * 1000] * 10),
        ('{"warnings": [1]}', []),
        ('{"warnings": [[]]}', []),
        ("rubbish", []),
    ],
    ids=["greeting", "excess", "number", "list", "rubbish"],
)
def test_warnings_of_the_first_backup_are_limited_text(output, texts):
    assert [problem.text for problem in backups.parse_warnings(output)] == texts


def test_backups_are_listed_in_english_whatever_the_language_of_the_machine(nas, write_env, capsys):
    list_as_json(write_env(), capsys)

    assert {tuple(words[:3]) for words in nas.commands if "ls" in words} == {("env", "LC_ALL=C", "ls")}
