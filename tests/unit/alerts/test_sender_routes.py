"""What the owner hears if a problem returns, or if NOTIFY_URL is new or down."""

import pytest

from homelab.alerts import sender, services
from homelab.alerts.message import Story, Tone
from homelab.alerts.sender import RunSummary
from homelab.clients.http import Undelivered
from homelab.errors import Problem
from homelab.model.assessment import Assessment, Cause, CauseKind
from homelab.model.notice import Examined, Notice
from homelab.model.settings import NotificationConfig, Secret
from homelab.state.journal import Journal
from homelab.state.schedule import reported
from support.clock import SteppingClock

URL = Secret("https://home-assistant.example/api/webhook/a")
OFFLINE = Notice("failed", "pve3", "pve3 is offline", label="pve3")
FAILING = RunSummary(3, assessment=Assessment((Cause(CauseKind.HOST_OFFLINE, ("pve3",), "pve3 is offline."),)))
WELL = RunSummary(0, assessment=Assessment(ready_nodes=3, total_nodes=3))
LETTERS = {Tone.ALERT: "A", Tone.ALL_CLEAR: "C", Tone.UPDATE: "U"}


class Home:
    """A schedule on a Proxmox host that runs every 15 minutes."""

    def __init__(self, directory):
        self.setup = sender.Setup(NotificationConfig(notify_url=URL), "pve1", "env", directory, 15, directory, True)
        self.clock = SteppingClock()
        self.is_target_down = False
        self.phone, self.mail = [], []

    def notify(self, url, _name, message):
        if url != services.ROOT_MAIL and self.is_target_down:
            return Undelivered("it answered 502")
        (self.mail if url == services.ROOT_MAIL else self.phone).append(message)
        return None

    def run(self, mark):
        """Run once. pve3 is offline for `x`, well for `-`, unexamined for `?`, and has had a repair for `r`."""
        self.clock.advance(900)
        directory, now = self.setup.state_dir, self.clock.now()
        examined = Examined(() if mark == "?" else ("pve3",))
        journal = Journal(directory / "journal.jsonl", self.clock)
        due = reported.select_unreported(directory, journal, [OFFLINE] * (mark == "x"), examined)

        stories = [Story(notice.text, is_alert=True) for notice in due] + [Story("vm was started")] * (mark == "r")
        end = FAILING if mark == "x" else WELL
        sender.send(self.setup, end._replace(stories=stories, started_at=now), now)

    def play(self, runs, target=""):
        """Return the letter of what each run sends to the phone and by mail. `target` has a `d` while that is down."""
        lines = ["", ""]
        for mark, state in zip(runs, target.ljust(len(runs)), strict=True):
            self.phone, self.mail, self.is_target_down = [], [], state == "d"
            self.run(mark)
            for index, messages in enumerate((self.phone, self.mail)):
                lines[index] += "".join(LETTERS[message.tone] for message in messages) or "-"
        return tuple(lines)


@pytest.fixture
def home(tmp_path, monkeypatch):
    home = Home(tmp_path)
    monkeypatch.setattr(services, "notify", home.notify)
    return home


@pytest.mark.parametrize(
    ("runs", "phone"),
    [("xx-", "A-C"), ("x-----x-", "AC----AC"), ("x-x-x-----", "ACA------C"), ("x?x?x?????", "ACA---C---")],
    ids=["first", "later", "unsteady", "end-not-seen"],
)
def test_problem_is_news_after_an_all_clear_and_one_that_has_returned_needs_a_quiet_hour(home, runs, phone):
    assert home.play(runs) == (phone, "-" * len(runs))


def test_second_alert_says_why_its_all_clear_will_be_late(home):
    home.play("x-x")

    assert home.phone[0].body.endswith(sender.SETTLING_NOTE)


def test_new_target_hears_of_an_open_problem_once(home):
    home.play("xx")
    home.setup = home.setup._replace(targets=NotificationConfig(notify_url=Secret("https://ntfy.example/new")))

    assert home.play("xxxx-")[0] == "-A--C"


@pytest.mark.parametrize(
    ("runs", "target", "phone", "mail"),
    [
        ("xxx--", "ddd", "---C-", "A--C-"),
        ("xxx--", "ddddd", "-----", "A--C-"),
        ("xxx--", "d", "-A-C-", "A--C-"),
        ("x----", " ddd", "A---C", "-C---"),
        ("r----", "ddd", "---U-", "U----"),
        ("-----", "ddddd", "-----", "-----"),
    ],
    ids=["down-with-the-cluster", "stays-down", "back-first", "only-the-all-clear", "repair", "no-news"],
)
def test_root_is_mailed_once_what_the_target_has_not_taken(home, runs, target, phone, mail):
    assert home.play(runs, target) == (phone, mail)


def test_mail_says_why_it_was_sent_without_the_secret_url(home):
    home.play("x", "d")

    assert "NOTIFY_URL: home-assistant.example did not receive the message" in home.mail[0].body
    assert "webhook" not in home.mail[0].body


def test_machine_that_is_no_proxmox_host_mails_nothing(home):
    home.setup = home.setup._replace(can_mail_root=False)

    assert home.play("xx-", "ddd") == ("---", "---")


def test_full_disk_is_mailed_once_although_every_run_tries_the_target(home):
    home.is_target_down = True
    end = WELL._replace(state_problem=Problem("homelab cannot save its state", "it is full"))

    for minute in (0, 2, 4):
        sender.send(home.setup, end, home.clock.now() + 60 * minute)

    assert [message.headline for message in home.mail] == ["homelab cannot save its state"]
