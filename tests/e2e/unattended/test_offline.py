"""Scheduled runs on a laptop whose timer fires when it wakes up, before its Wi-Fi has reconnected."""

import errno
import json
import os
import socket
from math import inf

import pytest

from support.macos import be_a_mac
from support.scenarios.world import before

BY_NAME = {"PVE_IPS": None, "NODE_HOST_1": None, "NODE_HOST_2": None, "NODE_HOST_3": None}


@pytest.fixture
def unplug(lab, shared_clock, monkeypatch):
    """Make every connection fail with an error number for the given time. 0 restores the network."""
    lab.reset("healthy")
    state = {"number": 0, "until": 0.0}

    real_connect = socket.socket.connect

    def connect(self, address):
        if shared_clock.now() >= state["until"]:
            return real_connect(self, address)
        raise OSError(state["number"], os.strerror(state["number"]))

    monkeypatch.setattr(socket.socket, "connect", connect)
    return lambda seconds, number=errno.ENETUNREACH: state.update(number=number, until=shared_clock.now() + seconds)


def test_scheduled_run_waits_for_the_network(homelab, unplug):
    unplug(30)

    run = homelab("--cron", BACKUP_DIR="off")

    assert (run.exit_code, run.text) == (0, "")


@pytest.mark.parametrize("nodes", [{}, BY_NAME], ids=["by-address", "by-name"])
def test_run_without_a_network_sends_no_notification_then_or_later(homelab, unplug, receiver, shared_clock, nodes):
    urls = {"NOTIFY_URL": f"{receiver.url}/home", "PING_URL": f"{receiver.url}/check"}
    unplug(inf)
    began = shared_clock.now()

    asleep = homelab("--cron", **urls, **nodes)
    waited_s = shared_clock.now() - began
    unplug(0)
    awake = homelab("--cron", BACKUP_DIR="off", **urls)

    assert (asleep.exit_code, asleep.text, round(waited_s)) == (1, "", 60)
    assert (awake.exit_code, awake.text, [one.path for one in receiver.taken()]) == (0, "", ["/check/0"])


def test_run_that_loses_its_network_sends_no_notification_then_or_later(lab, homelab, unplug, receiver):
    settings = {"NOTIFY_URL": f"{receiver.url}/home", "BACKUP_DIR": "off"}
    before(lab, "GET /cluster/status", lambda: unplug(inf))

    cut_off = homelab("--cron", **settings)
    unplug(0)
    awake = homelab("--cron", **settings)

    assert (cut_off.exit_code in (1, 3), cut_off.text) == (True, "")
    assert (awake.exit_code, awake.text, receiver.taken()) == (0, "", [])


def test_json_and_interactive_runs_still_explain_why_nothing_was_done(homelab, unplug):
    unplug(inf)

    by_program, by_hand = homelab("--cron", "--json"), homelab()

    assert json.loads(by_program.out)["problems"][0]["what"] == "this machine has no network"
    assert "network is unreachable" in by_hand.err


def test_no_route_to_host_is_an_error_because_macos_returns_it_to_blocked_programs(homelab, unplug, shared_clock):
    unplug(inf, errno.EHOSTUNREACH)
    began = shared_clock.now()

    run = homelab("--cron")

    assert (run.exit_code, "no route to host" in run.err, shared_clock.now() - began < 60) == (1, True, True)


def test_on_a_mac_no_route_to_host_names_the_permission(homelab, unplug, monkeypatch):
    unplug(inf, errno.EHOSTUNREACH)
    assert "Local Network" not in homelab().err

    be_a_mac(monkeypatch)

    assert "allow your terminal under System Settings > Privacy & Security > Local Network" in homelab().err


def test_init_on_a_mac_names_the_permission_too(lab, homelab, unplug, monkeypatch):
    unplug(inf, errno.EHOSTUNREACH)
    be_a_mac(monkeypatch)

    run = homelab("init", lab.network.node(1), "--yes")

    assert (run.exit_code, run.err.count("Privacy & Security > Local Network")) == (1, 1), run.text
