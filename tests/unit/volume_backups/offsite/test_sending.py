"""When a scheduled run starts an upload, and when it stops one."""

from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.offsite_repository import Upload
from homelab.model.offsite import SendState, name_copy
from homelab.model.settings import OffsiteConfig
from homelab.state.journal import Journal
from homelab.state.records import offsite as records
from homelab.state.records import volume_backups
from homelab.volume_backups.offsite import access, sending
from support.clock import SteppingClock

ADDRESS = "s3:https://s3.example.org/home"
NOW = 1_800_000_000
SETTINGS = Upload("settings.json", NOW)
ARCHIVE = "nas:backup/vzdump-qemu-100-2027_01_15-01_00_00-homelab-0123abcd.vma.zst"


@pytest.fixture
def home(tmp_path, monkeypatch):
    """A scheduled run on pve1 that has only the settings to send."""
    context = Mock(is_dry_run=False, clock=SteppingClock(NOW))
    context.journal = Journal(tmp_path / "journal", context.clock)
    context.config.offsite = OffsiteConfig(ADDRESS)
    context.interruption.is_requested = False
    context.report.secrets = context.result.plan.all_facts = ()
    home = SimpleNamespace(context=context, repository=Mock(), state=SendState(listed_at=NOW), sender="pve1")
    home.cluster, home.backup, home.archives = Mock(), None, []

    monkeypatch.setattr(access, "find_sender", lambda _: home.sender)
    monkeypatch.setattr(access, "read_state", lambda _: home.state)
    monkeypatch.setattr(access, "open_repository", lambda *_: home.repository)
    monkeypatch.setattr(sending.installation, "is_on_schedule_host", lambda: True)
    monkeypatch.setattr(sending, "ClusterStore", lambda _: Mock(load=lambda: home.cluster))
    monkeypatch.setattr(sending, "ArchiveReader", lambda _: Mock(context=context, list_own=lambda _: home.archives))
    monkeypatch.setattr(sending.retention, "series_of", lambda *_: Mock(last=lambda _: home.backup))
    monkeypatch.setattr(sending.retention, "cluster_id_of", lambda _: "0123abcd")
    monkeypatch.setattr(sending.saved_settings, "pack", lambda *_: SETTINGS)
    return home


def send(home):
    """Return the names of the files whose upload has started, and the recorded obstacle."""
    sending.send_if_due(home.context)
    names = [upload.name for call in home.repository.start_upload.call_args_list for upload in call.args[1]]
    obstacle = records.find_obstacle(home.context.journal, ADDRESS)
    return names, obstacle.why if obstacle else ""


def test_settings_are_sent_even_without_a_backup_but_only_once_in_two_hours(home):
    assert send(home) == ([SETTINGS.name], "")
    home.context.clock.advance(2 * 3600 - 1)
    assert send(home) == ([SETTINGS.name], "")
    home.context.clock.advance(1)
    assert send(home) == ([SETTINGS.name] * 2, "")


def test_schedule_outside_proxmox_sends_nothing(home):
    home.sender = ""

    assert send(home) == ([], "")


def test_upload_waits_for_a_nightly_backup(home):
    volume_backups.record_start(home.context.journal, "vm", volume_backups.Start("nas", "", None, ""))

    assert send(home) == ([], "")


def test_cluster_that_the_schedule_has_never_seen_is_an_obstacle(home):
    home.cluster = None

    assert send(home) == ([], "the k3s cluster has never answered the schedule")


@pytest.mark.parametrize(("ordered", "is_replaced"), [([SETTINGS.name], False), (["older.json"], True)])
def test_running_upload_is_replaced_only_if_it_lacks_a_file(home, ordered, is_replaced):
    home.state = home.state._replace(is_sending=True, ordered=ordered)

    assert send(home) == ([SETTINGS.name] * is_replaced, "")
    assert home.repository.stop_upload.called is is_replaced


@pytest.mark.parametrize(("name", "is_sent"), [("homelab.tar.gz", True), ("homelab.tar.gz.age", False)])
def test_state_is_sent_unless_the_passphrase_could_not_open_it(home, name, is_sent):
    home.backup = Mock(path=Path(name), created_at=NOW)

    assert send(home) == ([name] * is_sent + [SETTINGS.name], "")


def test_vm_without_a_readable_archive_gets_no_copy(home):
    home.context.result.plan.all_facts = [Mock()]
    home.archives = [Mock(size_bytes=1)]
    home.context.pve.backup_config.return_value = None

    assert send(home) == ([SETTINGS.name], "")


@pytest.mark.parametrize(("ordered", "is_stopped"), [([name_copy(ARCHIVE)], True), ([SETTINGS.name], False)])
def test_upload_is_stopped_only_if_one_of_its_archives_is_to_be_deleted(home, ordered, is_stopped):
    home.repository.read_state.return_value = SendState(is_sending=True, ordered=ordered)

    access.stop_upload_of(home.context, [Mock(volume=ARCHIVE)])

    assert home.repository.stop_upload.called is is_stopped
