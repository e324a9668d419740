"""The question about ntfy, the alarm of a new or removed schedule, and the words for where alerts go."""

from types import SimpleNamespace

import pytest

from homelab import config
from homelab.cli import schedule_alarm
from homelab.cli.commands.schedule import alert_routes, ntfy_offer
from homelab.k3s_manager.backup import directory
from homelab.report import Report
from pvelab.workstation.account import make_account
from support.clock import SteppingClock
from support.env_files import load_lines
from support.ntfy import serving_ntfy
from support.terminal import terminal


@pytest.fixture
def ntfy(tmp_path, monkeypatch):
    for name, value in (make_account(tmp_path) | {"XDG_STATE_HOME": str(tmp_path / "state")}).items():
        monkeypatch.setenv(name, value)
    with serving_ntfy(SteppingClock()) as server:
        monkeypatch.setattr(ntfy_offer, "PUBLIC_SERVER", server.url)
        yield server


@pytest.fixture
def answer(tmp_path, ntfy):
    def offer(lines, typed):
        """Return the keys that were added, and the screen."""
        settings = load_lines(tmp_path, lines.format(ntfy.url))
        with pytest.MonkeyPatch.context() as patch, terminal(typed, patch, columns=200) as screen:
            has_changed = ntfy_offer.offer(SimpleNamespace(config=settings, report=Report(), clock=ntfy.clock), "pve")
        added = sorted(config.load_message_config(settings.file).urls.keys() - settings.messages.urls.keys())
        assert has_changed == bool(added)
        return added, " ".join(screen.text.split())

    return offer


@pytest.mark.parametrize(
    ("lines", "typed", "questions", "keys"),
    [
        ("", "y\n", 1, ["NOTIFY_URL", "PING_URL"]),
        ("", "\n", 1, []),
        ("NODE_OFTEN_OFF_1=1", "y\n", 1, ["NOTIFY_URL"]),
        ("PING_URL={}/check", "y\n", 1, ["NOTIFY_URL"]),
        ("NOTIFY_URL={}/topic?auth=x", "\n", 1, ["PING_URL"]),
        ("NOTIFY_URL={}/topic", "n\n", 1, []),
        ("NOTIFY_URL={}/webhook", "y\n", 0, []),
        ("NOTIFY_URL=off", "y\n", 0, []),
    ],
)
def test_one_question_adds_what_is_missing_and_nothing_is_sent_unasked(answer, ntfy, lines, typed, questions, keys):
    added, screen = answer(lines, typed)

    assert (screen.count("? ["), added, len(ntfy.requests)) == (questions, keys, len(keys))


@pytest.mark.parametrize(("lines", "refusal", "why"), [("", 429, "429"), ("NOTIFY_URL={}/topic", 0, "ntfy 2.16")])
def test_refusing_or_old_server_is_not_written(answer, ntfy, lines, refusal, why):
    ntfy.is_old, ntfy.refusal = True, refusal

    added, screen = answer(lines, "y\n")

    assert (added, why in screen, ntfy.stored) == ([], True, [])


def test_alarm_is_set_before_the_first_run_and_can_be_cancelled_at_once(tmp_path, ntfy):
    settings = load_lines(tmp_path, f"PING_URL={ntfy.alarm_url}")

    schedule_alarm.start(settings.file, Report(), ntfy.clock)
    assert len(ntfy.waiting) == 1
    schedule_alarm.cancel(settings.file, Report(), ntfy.clock)
    assert ntfy.stored == []


def test_refused_alarm_is_not_promised_and_a_refused_cancellation_is_a_warning(tmp_path, ntfy, capsys):
    settings = load_lines(tmp_path, f"PING_URL={ntfy.alarm_url}")
    ntfy.refusal = 403

    schedule_alarm.start(settings.file, Report(), ntfy.clock)
    assert alert_routes.describe(settings.messages, settings.file).summary == "the silence alarm fails"
    for _ in ("the remembered alarm", "that of .env"):
        schedule_alarm.cancel(settings.file, Report(), ntfy.clock)
        assert "could not be cancelled" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("host", "redirection", "lines", "summary"),
    [
        ("pve", ">/dev/null 2>&1", "", "to Proxmox on pve"),
        ("pve", ">/dev/null", "", ""),
        ("pve", "&>log", "NOTIFY_URL=off", ""),
        ("", "&>log", "", ""),
        ("pve", "", "NOTIFY_URL=http://a/t\nPING_URL=http://a/t/n?delay=1h", "to a; alarm after 1h of silence"),
        ("", "", "PING_URL=http://a/check", "a monitors the runs"),
    ],
)
@pytest.mark.usefixtures("ntfy")
def test_only_a_proxmox_host_without_another_route_mails_root(tmp_path, monkeypatch, host, redirection, lines, summary):
    settings = load_lines(tmp_path, lines)
    (tmp_path / "crontab").write_text(f"@hourly homelab --env {settings.file} --cron {redirection}\n")
    monkeypatch.setattr(directory, "local_proxmox_node", lambda: host)

    assert alert_routes.describe(settings.messages, settings.file).summary == summary
