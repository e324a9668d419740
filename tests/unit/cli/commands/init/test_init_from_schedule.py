"""From which machine `init` fetches the schedule's settings, and when it takes none."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.cli.commands.init import from_schedule
from homelab.errors import Unreachable
from homelab.operations.remote_schedule.machine import Machine


@pytest.fixture
def fetch(monkeypatch):
    """Return the settings that are fetched from a schedule on me@nas, and the connector."""

    def fetch(content, *, is_authorized=True):
        schedule = Mock(machine="me@nas")
        schedule.name = "homelab-schedule-0123abcd"
        monkeypatch.setattr(from_schedule.schedule_tokens, "get_user", lambda _: "root@pam")
        monkeypatch.setattr(from_schedule.schedule_tokens, "list_schedules", lambda *_: [schedule])
        monkeypatch.setattr(from_schedule.access, "is_authorized", lambda *_: is_authorized)
        monkeypatch.setattr(Machine, "read_file", Mock(side_effect=[content]))
        connector = Mock()
        return from_schedule.fetch(Mock(), connector, Path()), connector

    return fetch


def test_schedule_outside_proxmox_is_asked_as_its_user(fetch):
    fetched, connector = fetch(b"NODE_1=pve\nBACKUP_DIR=off\n")

    assert (fetched.machine, fetched.values) == ("me@nas", {"NODE_1": "pve", "BACKUP_DIR": "off"})
    connector.shells.other.assert_called_once_with("nas", "me")


def test_schedule_that_has_lost_its_access_is_not_asked(fetch):
    fetched, connector = fetch(b"NODE_1=pve\n", is_authorized=False)

    assert (fetched, connector.shells.other.called) == (None, False)


def test_schedule_that_cannot_be_reached_is_mentioned(fetch):
    fetched, connector = fetch(Unreachable("nas", "no route"))

    assert fetched is None
    assert "no route" in connector.prompts.say.call_args.args[0]
