"""Who hears of a failure after the quick start: root by default, and a phone after one answer."""

import re
from unittest.mock import Mock

import pytest

from homelab.cli.commands.schedule import alert_routes, ntfy_offer
from homelab.config import env_file
from homelab.errors import Failed
from pvelab.workstation.account import add_program
from support.ntfy import serving_ntfy
from support.quick_start import quick_start

__all__ = ["quick_start"]


@pytest.fixture
def ntfy(shared_clock, monkeypatch):
    with serving_ntfy(shared_clock) as server:
        monkeypatch.setattr(ntfy_offer, "PUBLIC_SERVER", server.url)
        yield server


def headlines(ntfy):
    return [message.title.partition("] ")[2] for message in ntfy.taken()]


def test_host_mails_root_until_that_is_turned_off_and_failing_mail_changes_no_exit_code(quick_start, monkeypatch):
    home = quick_start(NOTIFY_URL=None)
    pve1 = home.machines["pve1"].folder
    assert ">/dev/null 2>&1" in (pve1 / "crontab").read_text()
    assert "mailed to root on pve1" in home.must("notify").out

    home.must("notify", "--test")
    home.crash("pve3")
    home.tick(4)
    test, repair = re.findall("Subject: (.*)", (pve1 / "mail").read_text())
    assert test.endswith("a test")
    assert "k3s-vm-pve3" in repair

    add_program(pve1, "sendmail", "exit 75")
    monkeypatch.setattr("homelab.alerts.watcher.send_mail", Mock(side_effect=Failed("no mail")))  # nor can the others
    home.crash("pve2")
    assert [run.exit_code for run in home.tick()] == [0]
    status = home.must("status")
    assert re.search("Alerts +to Proxmox on pve1", status.out)
    assert "mail to root was not delivered" in status.text
    home.must("doctor")
    assert home.laptop("notify", "--test").exit_code == 1

    home.set(NOTIFY_URL="off")
    assert "does not have your latest edits" in home.must("notify").err
    assert home.laptop("notify", "--test").exit_code == 2
    assert "turned off" in home.laptop("notify").out


def test_one_answer_adds_an_alarm_that_rings_for_a_dead_host_survives_a_move_and_ends_with_off(quick_start, ntfy):
    home = quick_start(on="", NOTIFY_URL=None)
    installed = home.must("schedule", "--on", "pve3", typed="y\ny\n")
    topic = home.settings["NOTIFY_URL"].rpartition("/")[2]
    assert installed.text.count(topic) == 1
    home.tick()
    ntfy.taken()
    home.must("notify", "--test")

    home.kill_host("pve3")
    home.tick(60, every=30)
    assert headlines(ntfy) == [
        "homelab can notify you: a test",
        "The silence alarm works: a test",
        "Self-repair has fallen silent: needs attention",
        "Self-repair has been silent for 1h: needs attention",
    ]
    assert home.laptop("notify", "--test").exit_code == 1
    assert "cannot ask the schedule" in home.must("notify").err

    home.must("schedule", "--on", "pve2", "--yes")
    home.revive_host("pve3")
    old = home.machines["pve3"]
    old.tick()
    old.homelab(old.root, ["schedule", "--off"])
    assert (headlines(ntfy), len(ntfy.waiting)) == (["Self-repair is back: update"], 1)

    home.set(PING_URL=ntfy.alarm_url)  # an edit that the schedule never gets
    home.must("schedule", "--off")
    assert ntfy.stored == []
    logs = [log.read_text() for log in home.folder.parent.rglob("*.log")]
    assert logs
    assert topic not in "".join(logs)


def test_schedule_that_predates_the_new_values_repairs_without_them(quick_start, ntfy, monkeypatch):
    home = quick_start()
    monkeypatch.setattr(env_file, "uncover_newer_values", str)
    monkeypatch.setattr(alert_routes, "describe", lambda *_: None)
    home.set(NOTIFY_URL="off", PING_URL=ntfy.alarm_url)

    tested = home.laptop("notify", "--test")

    assert (tested.exit_code, home.hints(tested.text)) == (1, [["schedule"]])
    copy = (home.machines["pve1"].root / "homelab.env").read_text()
    assert [line[0] for line in copy.splitlines() if re.search("(NOTIFY|PING)_URL", line)] == ["#", "#"]
    assert ([run.exit_code for run in home.tick()], ntfy.requests) == ([0], [])
    assert "neither mails root nor sets a silence alarm" in home.must("notify").out


def test_destroy_cancels_the_alarm(quick_start, ntfy):
    home = quick_start(on=None, PING_URL=ntfy.alarm_url)
    assert len(ntfy.waiting) == 1

    home.must("destroy", "--yes", "pve1")

    assert ntfy.stored == []
