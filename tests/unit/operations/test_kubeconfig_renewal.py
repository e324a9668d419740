"""When a command renews the kubeconfigs that homelab wrote."""

from unittest.mock import Mock

import pytest
import yaml

from homelab.clients.certificates import parse_expiry
from homelab.clients.kubeconfig import add_context, read_credentials
from homelab.errors import Failed, Problem
from homelab.model import DAY_S, Plan, RunResult
from homelab.model.settings import Secret
from homelab.operations import kubeconfig
from homelab.state.journal import Journal
from pvelab.k3s.clusters import new_authorities
from support.clock import SteppingClock
from unit.builders import config, k3s_cluster

URL = "https://192.0.2.1:6443"


class Laptop:
    """~/kubeconfig, and a cluster whose server has a certificate for another year."""

    def __init__(self, folder):
        self.clock = SteppingClock()
        self.path = folder / "kubeconfig"
        self.authorities = new_authorities(self.clock.now())
        self.context = Mock(
            clock=self.clock,
            config=config(),
            journal=Journal(folder / "journal", self.clock),
            result=RunResult(Plan((), k3s_cluster())),
            is_dry_run=False,
            **{"interruption.is_requested": False, "report.is_cron": False},
        )
        self.k3s = Mock(is_known_ca=lambda pem: pem == self.authorities.server.certificate_pem.decode())
        self.ask = self.k3s.servers.ask
        self.ask.return_value = Secret(self.issue(365))

    def issue(self, days, authorities=None):
        authorities = authorities or self.authorities
        authorities.use_admin(int(self.clock.now() + days * DAY_S))
        return authorities.kubeconfig(URL).decode()

    def write(self, days):
        add_context(self.path, self.issue(days), URL)

    def run(self):
        """Return whether a server was asked, and for how many days the file is then valid."""
        kubeconfig.renew_after_run(self.context, self.k3s)
        expires_at = parse_expiry(read_credentials([self.path], []).certificate_pem)
        return self.ask.called, round((expires_at - self.clock.now()) / DAY_S)


@pytest.fixture
def laptop(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    return Laptop(tmp_path)


@pytest.mark.parametrize(("days", "result"), [(121, (False, 121)), (120, (True, 365)), (-5, (True, 365))])
def test_server_is_asked_only_in_the_last_120_days(laptop, days, result):
    laptop.write(days)

    assert laptop.run() == result
    assert laptop.context.report.note.call_count == result[0]


@pytest.mark.parametrize("server_days", [50, 100, 100.5])
def test_certificate_that_lasts_hardly_longer_is_not_taken(laptop, server_days):
    laptop.write(100)
    before = laptop.path.read_text()
    laptop.ask.return_value = Secret(laptop.issue(server_days))

    assert (laptop.run(), laptop.path.read_text()) == ((True, 100), before)
    laptop.context.report.note.assert_not_called()


@pytest.mark.parametrize(
    "state",
    [
        {"is_dry_run": True},
        {"interruption.is_requested": True},
        {"result": RunResult()},
        {"result": RunResult(Plan((), k3s_cluster()._replace(problem=Problem("down"))))},
    ],
    ids=["dry-run", "interrupted", "no-plan", "cluster-is-down"],
)
def test_run_that_cannot_or_must_not_renew_asks_no_server(laptop, state):
    laptop.write(10)
    laptop.context.configure_mock(**state)

    assert laptop.run() == (False, 10)


def test_schedule_on_this_computer_asks_once_a_day(laptop):
    laptop.write(100)
    laptop.ask.return_value = Secret(laptop.issue(100))
    laptop.context.report.is_cron = True

    counts = []
    for pause_s in (0, 120, DAY_S):
        laptop.clock.advance(pause_s)
        laptop.run()
        counts.append(laptop.ask.call_count)

    assert counts == [1, 1, 2]


def test_schedule_on_another_machine_lets_its_copy_expire_to_remind_the_owner(laptop, monkeypatch):
    laptop.write(10)
    monkeypatch.setenv("HOMELAB_SCHEDULE_DIR", str(laptop.path.parent))

    assert laptop.run() == (False, 10)


def test_server_that_cannot_be_asked_is_no_error(laptop):
    laptop.write(10)
    laptop.ask.side_effect = Failed("no login")

    assert laptop.run() == (True, 10)
    assert "no login" in laptop.context.report.note.call_args.args[0]


def test_expired_entries_of_another_cluster_and_of_the_user_cause_no_request(laptop):
    laptop.path.write_text(laptop.issue(-1))  # k3s calls its user `default`
    add_context(laptop.path, laptop.issue(-1, new_authorities(0)), URL)
    laptop.write(300)

    assert laptop.run() == (False, -1)


def test_other_entries_of_a_merged_file_stay(laptop):
    laptop.path.write_text(laptop.issue(5))
    add_context(laptop.path, laptop.issue(5, new_authorities(0)), URL)
    laptop.write(10)
    before = yaml.safe_load(laptop.path.read_text())

    laptop.run()

    after = yaml.safe_load(laptop.path.read_text())
    assert after["users"].pop() != before["users"].pop()
    assert after == before


@pytest.mark.parametrize(("days", "warnings"), [(300, 0), (10, 1)])
def test_unreadable_file_gets_a_warning_only_when_another_one_is_renewed(laptop, days, warnings):
    laptop.write(days)
    broken = laptop.path.parent / ".kube/config"
    broken.parent.mkdir()
    broken.write_text("users: [")

    laptop.run()

    said = [call.args[0].what for call in laptop.context.report.problem.call_args_list]
    assert said == [f"{broken} cannot be renewed"] * warnings
