"""Which host is asked to watch a schedule, what it is given, and what the owner is told about it."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.alerts import watcher
from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.shell import CommandResult
from homelab.context.lifecycle import locate_state_dir
from homelab.k3s_manager.backup import directory
from homelab.model import DAY_S, ClusterStatus, ProxmoxHost
from homelab.model.announced_stop import AnnouncedStop
from homelab.state.schedule import stops, watchers
from homelab.state.schedule.watchers import Watchers
from support.clock import START
from support.env_files import load_lines
from unit.contexts import context

KEY = f"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5{'A' * 48} homelab-schedule-0123abcd"
SECOND = "NODE_2=pve2\nSTORAGE_2=local\n"
THIRD = "NODE_3=pve3\nSTORAGE_3=local\n"
CERTIFICATE = "-----BEGIN CERTIFICATE-----\nQ0E=\n-----END CERTIFICATE-----"


class Home:
    """The machine of a schedule, whose hosts accept every script."""

    def __init__(self, folder, lines, on="pve", others=()):
        self.settings = load_lines(folder, f'SCHEDULE_ON={on}\nSCHEDULE_PUBKEY="{KEY}"\n{lines}')
        self.state_dir = locate_state_dir(self.settings)
        self.scripts = []
        hosts = [host.home for host in self.settings.hosts]
        pve = Mock(spec=Proxmox, links=dict.fromkeys(hosts), any_connected_host=hosts[0])
        pve.root.side_effect = self._log_in
        members = tuple(ProxmoxHost(host, f"192.0.2.{n}", True, False) for n, host in enumerate((*hosts, *others), 1))
        cluster = ClusterStatus(members, is_quorate=True)
        self.context = context(pve, config=self.settings, state_dir=self.state_dir, cluster=cluster)

    def _log_in(self, host):
        def run(_command, stdin, **_options):
            self.scripts.append((host, stdin.decode()))
            return CommandResult(0, "", "")

        return SimpleNamespace(run=run)

    def postpone(self, after_s=0):
        """Return the hosts that get a script."""
        self.scripts.clear()
        self.context.clock.advance(after_s)
        watcher.postpone(self.context, 2)
        return [host for host, _ in self.scripts]


@pytest.fixture(autouse=True)
def own_machine(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.delenv("REQUESTS_CA_BUNDLE", raising=False)
    monkeypatch.setattr(directory, "local_proxmox_node", str)


@pytest.mark.parametrize(
    ("lines", "on", "asked", "text"),
    [
        (SECOND + THIRD, "pve", ["pve2"], "pve2 alerts you if the schedule is silent for 24m."),
        (SECOND + THIRD, "root@pve2", ["pve"], "pve alerts you"),
        (f"{SECOND}{THIRD}NODE_OFTEN_OFF_2=1", "pve", ["pve3"], "pve3 alerts you"),
        ("", "me@nas", ["pve"], "pve alerts you"),
        ("", "pve", [], "No host watches the schedule, because no other host that is always on is available"),
        (f"{SECOND}NODE_OFTEN_OFF_2=1", "pve", [], "no other host that is always on"),
        (f"{SECOND}NODE_OFTEN_OFF_1=1", "pve", [], "because pve is often off."),
        (f"{SECOND}NOTIFY_URL=off", "pve", [], "because notifications are off."),
    ],
)
def test_first_other_host_that_is_always_on_watches(tmp_path, lines, on, asked, text):
    home = Home(tmp_path, lines, on)

    assert home.postpone() == asked

    is_watched, description = watcher.describe(home.settings, START)
    assert is_watched == bool(asked)
    assert text in description


@pytest.mark.parametrize(
    ("lines", "on", "watching"),
    [("", "pve", "other"), (SECOND, "pve", "pve2"), ("NODE_OFTEN_OFF_1=1", "root@192.0.2.2", "")],
)
def test_host_without_a_block_is_the_last_choice_and_never_watches_itself(tmp_path, lines, on, watching):
    home = Home(tmp_path, lines, on, others=["other"])

    home.postpone()

    assert watchers.read(home.state_dir).current == watching


def test_every_third_run_logs_in(tmp_path):
    home = Home(tmp_path, SECOND)

    assert [len(home.postpone(120)) for _ in range(7)] == [1, 0, 0, 1, 0, 0, 1]


def test_turning_notifications_off_takes_the_url_away_from_the_watcher(tmp_path):
    Home(tmp_path, SECOND).postpone()
    home = Home(tmp_path, f"{SECOND}NOTIFY_URL=off")

    assert home.postpone() == ["pve2"]
    assert "rm -r" in home.scripts[0][1]
    assert home.postpone(600) == []


@pytest.mark.parametrize(("number", "age_s", "delay_s"), [(1, 3600, 84_240), (1, DAY_S + 1, 1440), (2, 3600, 1440)])
def test_stop_on_the_schedules_host_adds_the_rest_of_a_day(tmp_path, number, age_s, delay_s):
    home = Home(tmp_path, SECOND)
    stops.update(home.state_dir, START, {home.settings.nodes[number - 1].vm_name: AnnouncedStop(START - age_s, "")})

    home.postpone()

    assert f" --on-active={delay_s} " in home.scripts[0][1]


@pytest.mark.parametrize(
    ("lines", "on", "cure"),
    [(SECOND + THIRD, "pve", "schedule --on pve2"), (SECOND, "pve", "recover"), ("", "me@nas", "schedule --on pve")],
)
def test_alert_names_the_command_that_works_without_the_dead_machine(tmp_path, lines, on, cure):
    home = Home(tmp_path, f"{lines}NOTIFY_URL=https://ntfy.example/topic", on)

    home.postpone()

    assert f' {cure}"' in home.scripts[0][1]


def test_watcher_gets_the_url_and_the_ca_but_no_other_secret(tmp_path, monkeypatch):
    (tmp_path / "ca.pem").write_text(f"{CERTIFICATE}\n-----BEGIN PRIVATE KEY-----\nS0VZ\n-----END PRIVATE KEY-----\n")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(tmp_path / "ca.pem"))
    home = Home(tmp_path, f"{SECOND}NOTIFY_URL=https://chat.example/hooks/abc\nPING_URL=https://ping.example/uuid")

    home.postpone()

    ((_, script),) = home.scripts
    assert all(text in script for text in ("https://chat.example/hooks/abc", "Q0E=", 'cacert = "ca.pem"'))
    assert not any(text in script for text in ("S0VZ", "ping.example", "0123-4567"))


def test_record_is_read_back_and_a_damaged_one_is_empty(tmp_path):
    record = Watchers("pve2", 1440, frozenset({"pve3", "pve2"}))
    watchers.write(tmp_path, record)
    path = tmp_path / "watchers.json"

    assert path.read_text() == '{"current": "pve2", "delay_s": 1440, "holders": ["pve2", "pve3"]}\n'
    assert watchers.read(tmp_path) == record
    path.write_text('{"current": "pve2"}')
    assert watchers.read(tmp_path) == Watchers()
