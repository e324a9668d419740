"""What `homelab schedule` asks Proxmox before and after it works on this machine."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.cli.commands.schedule import data_backups, remote
from homelab.cli.common import App
from homelab.clients.proxmox import schedule_tokens
from homelab.clients.proxmox.schedule_tokens import ScheduleToken
from homelab.context import Context
from homelab.errors import CannotBegin, NoNodeReached
from homelab.model.settings import Via
from homelab.operations.remote_schedule import access, workflow
from homelab.report import Report
from homelab.state.schedule import installation
from support.clock import SteppingClock
from support.remote_schedule import NAME
from unit.builders import config, node_config

TOKEN = ScheduleToken("root@pam", NAME, "pve2", "key", ("k3s-vm-pve1",))


@pytest.fixture
def app(write_env):
    return App(Mock(Report), SteppingClock(), write_env("SCHEDULE_ON=", "SCHEDULE_PUBKEY="), Via.AUTO)


def answer_with(monkeypatch, schedules, destination):
    monkeypatch.setattr(remote, "opened", lambda *_, **__: nullcontext(Mock(Context)))
    monkeypatch.setattr(access, "list_schedules", lambda _: schedules)
    monkeypatch.setattr(workflow, "rejoin", lambda _: destination)


@pytest.mark.parametrize(("schedules", "is_named"), [([], False), ([TOKEN], True)])
def test_verified_schedule_of_the_cluster_is_named(app, monkeypatch, schedules, is_named):
    answer_with(monkeypatch, schedules, "pve2")

    remote.name_existing(app)

    assert ["already runs on pve2" in call.args[0] for call in app.report.say.call_args_list] == [True] * is_named


def test_schedule_that_cannot_be_verified_prevents_a_second_one(app, monkeypatch):
    answer_with(monkeypatch, [TOKEN], "")

    with pytest.raises(CannotBegin, match="cannot add a second schedule") as refused:
        remote.name_existing(app)

    assert "schedule --on pve2" in refused.value.cure


@pytest.mark.parametrize(("module", "ask"), [(remote, remote.name_existing), (data_backups, data_backups.announce)])
def test_installation_on_the_schedules_own_host_asks_nothing(app, monkeypatch, module, ask):
    opened = Mock(module.opened)
    monkeypatch.setattr(module, "opened", opened)
    monkeypatch.setattr(installation, "is_on_schedule_host", lambda: True)

    ask(app)

    opened.assert_not_called()


def test_nothing_is_said_about_nightly_backups_if_proxmox_cannot_be_asked(app, monkeypatch):
    for module in (remote, data_backups):
        monkeypatch.setattr(module, "opened", Mock(module.opened, side_effect=NoNodeReached("cannot connect")))

    data_backups.announce(app)

    assert (remote.end_nightly_backups(app), app.report.mock_calls) == ("", [])


def test_standalone_host_is_asked_for_the_schedules_of_these_vms(monkeypatch):
    foreign = TOKEN._replace(name="another", vm_names=("vm9",))
    monkeypatch.setattr(schedule_tokens, "list_schedules", lambda *_: [TOKEN, foreign])
    context = Mock(Context, config=config(node_config()), cluster=None)
    context.pve.links = {"pve1": Mock()}

    assert access.list_schedules(context) == [TOKEN]
