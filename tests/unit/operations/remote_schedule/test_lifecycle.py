"""What an update, a move and a removal keep, and what they do about a machine or a Proxmox that does not answer."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab import config
from homelab.cli.commands.schedule import remote
from homelab.cli.common import App
from homelab.context import Context
from homelab.context.lifecycle import locate_state_dir
from homelab.errors import Failed, NoNodeReached, TimedOut
from homelab.model.settings import Via
from homelab.operations.remote_schedule import access, foreign_settings, removal, settings_copy
from homelab.operations.remote_schedule.machine import Machine
from homelab.report import Report
from homelab.state.schedule import chosen_interval
from homelab.state.schedule.installation import Receipt
from homelab.state.schedule.last_scheduled_run import ScheduledRun
from support.clock import START, SteppingClock
from support.remote_schedule import NAME, STATE

FOREIGN = Receipt("lost laptop", "other settings")
CERTIFICATE = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----"


@pytest.fixture
def nas(shell):
    return Machine("me@nas", NAME, shell, SteppingClock())


@pytest.fixture
def settings(write_env):
    return config.load(write_env("K3S_EXISTING_NODE_IP=192.0.2.1"), Via.SSH)


def test_keys_that_would_change_are_named_without_their_values(nas, shell, write_env):
    old = settings_copy.build(write_env("NOTIFY_URL=https://ntfy.example/secret", "CLOUD_PASSWORD=old-secret"))
    shell.answer(f"{old.env_text}\x1b[2J=x\nrubbish '\n")
    settings = config.load(write_env("CLOUD_PASSWORD=new-secret", "MAX_PARALLEL=2"), Via.SSH)

    lines = foreign_settings.describe_loss(settings, nas, STATE._replace(receipt=FOREIGN))

    assert lines[1:-1] == ["- It removes NOTIFY_URL.", "- It changes CLOUD_PASSWORD.", "- It adds MAX_PARALLEL."]
    assert "secret" not in str(lines)


def test_key_that_homelab_writes_is_no_difference():
    assert list(foreign_settings.describe_differences({"SCHEDULE_ON": "pve1"}, {"SCHEDULE_ON": "pve2"})) == []


def test_settings_of_another_computer_are_deleted_only_once_they_are_saved(nas, shell, settings):
    saved = locate_state_dir(settings) / f"{NAME}.env"
    saved.mkdir(parents=True)
    for _ in range(2):
        shell.answer_state(START, receipt=FOREIGN)
        shell.answer("MAX_PARALLEL='2'\n")
    shell.answer()

    with pytest.raises(Failed, match="cannot be saved"):
        removal.remove_files(settings, nas, Report())
    saved.rmdir()
    removal.remove_files(settings, nas, Report())

    assert (saved.read_text(), saved.stat().st_mode & 0o077, shell.answers) == ("MAX_PARALLEL='2'\n", 0, [])


def test_program_that_answers_rubbish_is_removed_and_a_machine_that_hangs_is_asked_only_once(nas, shell, settings):
    shell.answer("rubbish")
    shell.answer()
    removal.remove_files(settings, nas, Report())
    assert shell.answers == []
    shell.stream = Mock(shell.stream, side_effect=TimedOut("SSH"))

    with pytest.raises(TimedOut, match="within 30s"):
        removal.remove_files(settings, nas, Report())

    assert shell.stream.call_count == 1


@pytest.mark.parametrize(
    ("has_token", "servers", "is_removed"),
    [(False, "192.0.2.2, 192.0.2.1", True), (False, "192.0.2.10", False), (True, "192.0.2.1", False)],
    ids=["replaced", "other-cluster", "in-use"],
)
def test_only_this_clusters_schedule_without_a_token_is_removed(
    nas, shell, settings, monkeypatch, has_token, servers, is_removed
):
    context = Mock(Context, report=Report())
    context.pve.links = {"pve": None}
    monkeypatch.setattr(removal, "connect", lambda *_: nullcontext(nas))
    monkeypatch.setattr(removal, "remove_files", Mock(removal.remove_files))
    monkeypatch.setattr(access, "has_token", lambda *_: has_token)
    shell.answer(f"Welcome!\n../..\n{NAME}\n")
    shell.answer(f"K3S_EXISTING_NODE_IP='{servers}'")

    removal.remove_replaced(context, settings, ())

    assert removal.remove_files.called is is_removed


def test_off_without_proxmox_fails_only_if_env_has_the_key_of_a_schedule(write_env, monkeypatch):
    monkeypatch.setattr(remote, "opened", Mock(remote.opened, side_effect=NoNodeReached("cannot connect")))
    app = App(Report(), SteppingClock(), write_env("SCHEDULE_ON="), Via.AUTO)
    with pytest.raises(Failed, match="cannot ask Proxmox"):
        remote.remove_unnamed(app)

    write_env("SCHEDULE_ON=", "SCHEDULE_PUBKEY=")

    assert remote.remove_unnamed(app) is False
    assert "cannot ask Proxmox" in app.report.warnings[-1]


def test_token_cannot_be_managed_without_a_root_login_on_any_host():
    context = Mock(Context)
    context.pve.links = {"pve1": None, "pve2": None}
    context.pve.root.side_effect = [TimedOut("SSH to pve1"), TimedOut("SSH to pve2")]

    with pytest.raises(TimedOut, match="SSH to pve2"):
        access.connect_as_root(context)


def test_destroy_warns_if_it_cannot_list_the_schedules(settings):
    context = Mock(Context, config=settings, report=Report())
    context.pve.links = {}

    assert access.list_machines(context) == ["me@nas"]
    assert "cannot ask Proxmox" in context.report.warnings[-1]


@pytest.mark.usefixtures("write_env")
@pytest.mark.parametrize(
    ("chosen", "of_last_run", "minutes"), [(None, 5, 5), (30, 5, 30), (None, None, None), (None, 7, None), (-2, 5, 5)]
)
def test_interval_is_the_chosen_one_or_else_a_valid_one_of_the_last_run(chosen, of_last_run, minutes):
    if chosen:
        chosen_interval.write("env", chosen)

    chosen_interval.keep("env", ScheduledRun(START, 0, None, of_last_run))

    assert (chosen_interval.read("env"), chosen_interval.read("other")) == (minutes, None)


def test_ca_bundle_is_sent_without_a_private_key_in_it(tmp_path, monkeypatch):
    (tmp_path / "ca.pem").write_text(f"{CERTIFICATE}\n{CERTIFICATE.replace('CERTIFICATE', 'PRIVATE KEY')}\n" * 2)
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path / "ca.pem"))

    assert settings_copy.read_ca_bundle() == f"{CERTIFICATE}\n{CERTIFICATE}"
