"""What ntfy delivers while scheduled runs go on, stop and return."""

import errno
from pathlib import Path
from threading import Event
from unittest import mock

import pytest

from homelab.alerts import sender
from homelab.alerts.message import Story
from homelab.clients import http
from homelab.errors import ExitCode
from homelab.model.settings import NotificationConfig, Secret
from support.ntfy import serving_ntfy

SILENT = "[pve1] Self-repair has been silent for 1h: needs attention"
BACK = "[pve1] Self-repair is back: update"
NEWS = [Story("A VM was started")]


class Schedule:
    """The ends of scheduled runs, and their clock."""

    def __init__(self, directory):
        self.directory = directory
        self.minute = 0
        self.ntfy = self.ping_url = None

    def now(self):
        return 1_800_000_000.0 + 60 * self.minute

    def run(self, minutes=2, every=2, code=0, **end):
        """Run for this long, and return the warnings."""
        targets = NotificationConfig(self.ping_url and Secret(self.ping_url), Secret(self.ntfy.topic_url))
        setup = sender.Setup(targets, "pve1", "env", self.directory, every if every < 30 else None)
        warnings = []
        for _ in range(minutes // every):
            self.minute += every
            warnings += sender.send(setup, sender.RunSummary(code, **end), self.now())
        return warnings

    def heard(self, after_minutes=0):
        self.minute += after_minutes
        return [message.title for message in self.ntfy.taken()]


@pytest.fixture
def schedule(tmp_path):
    schedule = Schedule(tmp_path / "messages")
    with serving_ntfy(schedule) as schedule.ntfy:
        schedule.ping_url = schedule.ntfy.alarm_url
        yield schedule


def test_quiet_day_takes_90_requests_and_delivers_nothing(schedule):
    assert schedule.run(24 * 60) == []
    assert (len(schedule.ntfy.requests), schedule.heard()) == (90, [])


@pytest.mark.parametrize("every", [1, 2, 12, 15, 20, 30, 60])
def test_run_of_30_minutes_does_not_ring_at_any_interval(schedule, every):
    schedule.run(60, every)

    assert schedule.heard(after_minutes=every + 30) == []


def test_silence_rings_once_and_the_first_run_that_sees_the_vms_says_so(schedule):
    schedule.run()
    assert [schedule.heard(minutes) for minutes in (59, 1, 600)] == [[], [SILENT], []]

    schedule.run(code=1, has_seen_vms=False)
    assert schedule.ntfy.stored == []
    schedule.run(40)
    assert schedule.heard(60) == [BACK, SILENT]


def test_return_that_was_refused_is_announced_later(schedule):
    schedule.run()
    schedule.ntfy.refusal = 502
    schedule.run(70)
    schedule.ntfy.refusal = 0
    schedule.run(40)

    assert schedule.heard() == [SILENT, BACK]


def test_alarm_is_stored_again_after_each_notification(schedule):
    schedule.run()
    schedule.run(stories=NEWS)

    assert [message.name for message in schedule.ntfy.stored] == [None, "schedule"]


def test_refusals_are_retried_every_quarter_of_an_hour_and_lose_no_message(schedule):
    schedule.ntfy.refusal = 429
    warnings = schedule.run(stories=NEWS) + schedule.run(58)
    assert (len(warnings), len(schedule.ntfy.requests)) == (2, 2 * 4)

    schedule.ntfy.refusal = 0
    schedule.run(16)
    assert schedule.heard() == ["[pve1] A VM was started: update"]


def test_server_that_was_not_reached_is_tried_by_the_next_run(schedule):
    with mock.patch.object(http, "send", autospec=True, return_value=http.Undelivered("Network is unreachable")):
        schedule.run()
    schedule.run()

    assert len(schedule.ntfy.waiting) == 1


def test_old_server_delivers_nothing_and_is_named_as_the_cause(schedule):
    schedule.ntfy.is_old = True
    (warning,) = schedule.run(20)
    schedule.ping_url = None

    assert "needs ntfy 2.16 or newer" in warning.why
    assert (schedule.run(), schedule.heard(120)) == ([], [])


@pytest.mark.parametrize(
    ("path", "code", "waiting"),
    [
        (None, ExitCode.OK, []),
        (None, ExitCode.CONFIGURATION, [("schedule", 1)]),
        ("/other?delay=1h", ExitCode.OK, [("other", 1)]),
        ("/schedule?delay=3d", ExitCode.OK, [("schedule", 72)]),
    ],
)
def test_edit_of_the_url_replaces_the_alarm_unless_the_file_is_invalid(schedule, path, code, waiting):
    schedule.run()
    schedule.ping_url = path and schedule.ntfy.topic_url + path
    schedule.run(code=code)

    assert [(one.name, (one.at - one.stored_at) / 3600) for one in schedule.ntfy.waiting] == waiting


def test_failed_cancellation_is_one_warning(schedule):
    schedule.run()
    schedule.ping_url, schedule.ntfy.refusal = None, 403

    assert [warning.what for warning in schedule.run(6)] == ["127.0.0.1 may alert you once that self-repair is silent"]


def test_revoked_schedule_sends_nothing_so_that_the_alarm_rings_without_a_successor(schedule):
    schedule.run()
    schedule.run(70, code=1, is_revoked=True, stories=NEWS)

    assert schedule.heard() == [SILENT]


def test_read_only_disk_neither_rings_nor_floods(schedule, monkeypatch):
    schedule.run()
    schedule.ping_url = schedule.ping_url.replace("1h", "61m")
    for method in ("touch", "unlink"):
        monkeypatch.setattr(Path, method, mock.Mock(spec=[], side_effect=OSError(errno.EROFS, "Read-only")))
    schedule.run(180)

    assert schedule.heard() == []
    assert len(schedule.ntfy.requests) <= 13


def test_service_that_never_finishes_its_answer_is_given_up(schedule, monkeypatch):
    released = Event()
    monkeypatch.setattr(http, "SEND_DEADLINE_S", 0)
    monkeypatch.setattr(schedule.ntfy, "answer", lambda *_: released.wait() and 200)

    warnings = schedule.run()
    released.set()

    assert [warning.why for warning in warnings] == ["it did not answer within 0s"]
