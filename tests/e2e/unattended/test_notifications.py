"""Notifications about scheduled runs, for a monitor that expects each run and for the user."""

from __future__ import annotations

import errno
import hashlib
import json
import os
from pathlib import Path
from unittest.mock import patch

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.output import unwrapped
from support.scenarios.harness import Homelab
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.messages import Receiver
from support.scenarios.world import ONLY_PVE3, all_ready, hang

DAY_S = 86_400.0
OLD_STATE = Path(__file__).parents[2] / "data" / "state_of_notifications"
OLD_STATE_TIME = "1798674982.328574"


def test_monitor_receives_the_result_and_report_of_each_scheduled_run(
    lab: Lab, homelab: Homelab, receiver: Receiver
) -> None:
    lab.reset("healthy")
    check = f"{receiver.url}/secret-check"

    assert homelab("--cron", PING_URL=check).out == ""
    (well,) = receiver.taken()
    assert (well.path, "is healthy, skipping" in well.text) == ("/secret-check/0", True)

    lab.fault("node-down", node="pve2")
    told = [homelab("--cron", PING_URL=check) for _ in range(2)]
    assert [run.exit_code for run in told] == [3, 3]
    assert "secret-check" not in told[0].text
    assert [(one.path, "cannot reach Proxmox host pve2" in one.text) for one in receiver.taken()] == [
        ("/secret-check/3", True)
    ] * 2

    homelab(PING_URL=check)
    homelab("--cron", "--dry-run", PING_URL=check)
    assert receiver.taken() == []


@pytest.mark.core
def test_user_is_notified_once_of_a_problem_and_once_of_the_recovery(
    lab: Lab, homelab: Homelab, receiver: Receiver, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    topic = f"{receiver.url}/home"
    homelab("--cron", NOTIFY_URL=topic)
    assert receiver.taken() == []

    lab.fault("node-down", node="pve2")
    run = homelab("--cron", NOTIFY_URL=topic)
    (told,) = receiver.taken()
    assert "cannot reach Proxmox host pve2" in run.text
    assert (told.path, told.priority, len(told.text.splitlines()) <= 6) == ("/home", "high", True)
    assert told.title.endswith("/lab] pve2 is not responding: needs attention")
    assert ("k3s-vm-pve2" in told.text, "Check the power" in told.text) == (True, True)
    homelab("--cron", NOTIFY_URL=topic)
    assert receiver.taken() == []
    shared_clock.advance(DAY_S)
    homelab("--cron", NOTIFY_URL=topic)
    (reminder,) = receiver.taken()
    assert (reminder.title, reminder.priority) == (told.title, "default")

    lab.clear_faults()
    lab.wait_until(lambda: all_ready(lab))
    again = [homelab("--cron", NOTIFY_URL=topic) for _ in range(2)]
    (well,) = receiver.taken()
    assert [(one.exit_code, one.text) for one in again] == [(0, "")] * 2
    assert well.title.endswith('] Resolved "pve2 is not responding": healthy again')


def test_healthy_setup_does_not_resolve_the_problem_of_another_with_the_same_receiver(
    lab: Lab, homelab: Homelab, receiver: Receiver
) -> None:
    lab.reset("healthy")
    topic = f"{receiver.url}/home"
    mine = lab.write_env(homelab.home / "mine.env", NOTIFY_URL=topic, BACKUP_DIR="off")
    parents = lab.write_env(homelab.home / "parents.env", NOTIFY_URL=topic, MAX_PARALLEL="many")

    codes = [homelab.with_file(env_file, {}, "--cron").exit_code for env_file in (parents, mine, parents, mine)]

    titles = [one.title.partition("/")[2] for one in receiver.taken()]
    assert (codes, titles) == ([2, 0, 2, 0], ["parents] The settings have 1 error: needs attention"])


@with_sparse_polling
def test_what_version_1_11_10_has_sent_is_not_sent_again_and_gets_its_all_clear(
    lab: Lab, homelab: Homelab, receiver: Receiver, shared_clock: SteppingClock
) -> None:
    """That version wrote `state_of_notifications` about these three faults and this edit."""
    lab.reset("healthy")
    topic = f"{receiver.url}/home"
    settings = {"NOTIFY_URL": topic, "BACKUP_DIR": "off", "HUNG_VM": "report"}
    homelab("--cron", **settings)
    settings["VM_MEMORY_1"] = "3G"
    hang(lab, is_busy=True)
    lab.fault("storage-full", node="pve3", storage="vmdata")
    lab.fault("node-down", node="pve2")
    shared_clock.advance(900)
    (cluster_file,) = homelab.home.rglob("cluster.json")
    target_name = f"messages/{hashlib.sha256(topic.encode()).hexdigest()[:16]}.json"
    for name, path in (
        ("reported", cluster_file.with_name("reported.json")),
        ("target", cluster_file.parents[1] / target_name),
    ):
        stored = (OLD_STATE / f"{name}.json").read_text()
        path.write_text(stored.replace(OLD_STATE_TIME, str(shared_clock.now())))

    for _ in range(2):
        assert (homelab("--cron", **settings).exit_code, receiver.taken()) == (3, [])
        shared_clock.advance(2 * 3600)

    lab.clear_faults()
    lab.shell("pve3", "qm stop 102; qm start 102")
    lab.wait_until(lambda: all_ready(lab))
    homelab("--cron", **settings)
    assert [message.title.rpartition(": ")[2] for message in receiver.taken()] == ["healthy again"]


def test_vm_that_is_left_off_is_started_by_the_command_in_its_message_whatever_the_password_is(
    lab: Lab, homelab: Homelab, receiver: Receiver
) -> None:
    lab.reset("healthy")
    lab.shell("pve3", "qm shutdown 102")

    homelab("--cron", NOTIFY_URL=receiver.url, BACKUP_DIR="off", CLOUD_PASSWORD="homelab")
    (message,) = receiver.taken()
    reason, advice = message.text.splitlines()
    start = homelab(*advice.split()[-2:])

    assert (message.title.partition("] ")[2], message.priority) == ("k3s-vm-pve3 is stopped: update", "default")
    assert ("stopped by root@pam" in reason, "homelab" in advice, "***" in advice) == (True, True, False)
    assert (start.exit_code, all_ready(lab)) == (0, True), start.text


def test_what_version_1_24_7_has_sent_in_other_words_is_not_sent_again(
    lab: Lab, homelab: Homelab, receiver: Receiver, shared_clock: SteppingClock
) -> None:
    """That version had the VMID in the title about a full disk, and no command for a VM that is left off."""
    lab.reset("healthy")
    settings = {"NOTIFY_URL": receiver.url, "BACKUP_DIR": "off"}
    lab.shell("pve3", "qm shutdown 102")
    lab.fault("guest-disk-full", machine="k3s-vm-pve2")
    shared_clock.advance(900)
    homelab("--cron", **settings)
    (message,) = receiver.taken()
    assert message.title.endswith("] The OS disk of k3s-vm-pve2 is full: needs attention")

    stored = (OLD_STATE / "reported-1.24.7.json").read_text()
    next(homelab.home.rglob("reported.json")).write_text(stored.replace(OLD_STATE_TIME, str(shared_clock.now())))
    shared_clock.advance(3600)

    assert (homelab("--cron", **settings).exit_code, receiver.taken()) == (3, [])


def test_full_disk_of_this_machine_gets_one_alert_and_one_all_clear_and_is_shown_by_status_and_doctor(
    lab: Lab, homelab: Homelab, receiver: Receiver, shared_clock: SteppingClock
) -> None:
    def fsync_on_a_full_disk(descriptor: int) -> None:
        if Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(state_root):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    lab.reset("healthy")
    settings = {"NOTIFY_URL": f"{receiver.url}/home", "BACKUP_DIR": "off"}
    homelab("--cron", **settings)
    state_root = next(homelab.home.rglob("cluster.json")).resolve().parents[1]

    with patch("os.fsync", fsync_on_a_full_disk):
        for _ in range(2):
            shared_clock.advance(2 * 3600)
            homelab("--cron", **settings)
        shown = [homelab(name, **settings) for name in ("status", "doctor")]
    homelab("--cron", **settings)

    assert [(run.exit_code, "homelab cannot save its state" in run.text) for run in shown] == [(0, True)] * 2
    alert, all_clear = receiver.taken()
    assert alert.title.endswith("homelab cannot save its state: needs attention")
    assert ("No space left on device" in alert.text, all_clear.title.endswith(": healthy again")) == (True, True)


def test_undelivered_message_is_sent_by_the_next_run_and_reported_once_a_day(
    lab: Lab, homelab: Homelab, receiver: Receiver, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    lab.fault("node-down", node="pve2")
    shared_clock.advance(600)  # the message gains a hint about a dead host in the first minutes
    receiver.status = 500
    settings = {"NOTIFY_URL": f"{receiver.url}/home", "BACKUP_DIR": "off"}
    first, second = (homelab("--cron", **settings) for _ in range(2))

    assert (first.exit_code, second.exit_code, second.text) == (3, 3, "")
    assert "NOTIFY_URL: 127.0.0.1 did not receive the message: it answered 500" in first.err
    shared_clock.advance(DAY_S)
    assert "did not receive the message" in homelab("--cron", **settings).err
    receiver.taken()

    receiver.status = 200
    assert homelab("--cron", **settings).text == ""
    (late,) = receiver.taken()
    assert late.title.endswith("pve2 is not responding: needs attention")
    assert late.text.count("Check the power") == 1


def test_unapplied_edit_gets_one_message_with_low_priority_after_an_hour(
    lab: Lab, homelab: Homelab, receiver: Receiver, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    sent = []

    for _ in range(3):
        homelab("--cron", NOTIFY_URL=f"{receiver.url}/home", BACKUP_DIR="off", VM_MEMORY_3="2G")
        sent.append([(message.priority, "VM_MEMORY_3" in message.text) for message in receiver.taken()])
        shared_clock.advance(3600)

    assert sent == [[], [("low", True)], []]


def test_wrong_env_is_reported_too_and_once_a_day(
    lab: Lab, homelab: Homelab, receiver: Receiver, shared_clock: SteppingClock
) -> None:
    lab.reset("healthy")
    wrong = {"NOTIFY_URL": f"{receiver.url}/home", "PING_URL": f"{receiver.url}/check", "MAX_PARALLEL": "many"}
    for _ in range(2):
        assert homelab("--cron", **wrong).exit_code == 2

    paths = [one.path for one in receiver.got]
    assert (sorted(paths), "MAX_PARALLEL" in receiver.taken()[1].text) == (["/check/2", "/check/2", "/home"], True)
    shared_clock.advance(DAY_S)
    homelab("--cron", **wrong)
    assert len(receiver.taken()) == 2


@pytest.mark.parametrize(
    ("url", "setting"),
    [
        ("https://kuma.example/api/push/key", "Heartbeat Interval 3600 seconds"),
        ("https://checks.example/key", "Period 30 minutes, Grace Time 30 minutes"),
    ],
)
def test_notify_shows_the_settings_for_the_monitor(homelab: Homelab, url: str, setting: str) -> None:
    assert (
        f"For a run at least every 30 minutes, use these settings in that service: {setting}\n"
        in homelab("notify", PING_URL=url).out
    )


def test_test_notification_reaches_the_receivers(homelab: Homelab, receiver: Receiver) -> None:
    urls = {
        "PING_URL": f"{receiver.url}/api/push/key?status=up&msg=OK&ping=",
        "NOTIFY_URL": f"{receiver.url}/api/webhook/home",
    }
    shown = homelab("notify", **urls)
    assert (shown.exit_code, receiver.taken(), "key" in shown.text) == (0, [], False)

    assert homelab("notify", "--test", **urls).exit_code == 0
    kuma, webhook = receiver.taken()
    message = "This+is+a+test.+Notifications+about+scheduled+runs+will+arrive+here."
    assert kuma.path == f"/api/push/key?status=up&msg={message}"
    assert "This is a test" in json.loads(webhook.text)["text"]

    receiver.status = 404
    failed = homelab("notify", "--test", **urls)
    assert (failed.exit_code, failed.err.count("it answered 404")) == (1, 2)
    assert homelab("notify").exit_code == 2


def test_output_of_a_failing_setup_script_is_logged_but_not_sent(homelab: Homelab, receiver: Receiver) -> None:
    script = homelab.home / "setup.sh"
    script.write_text("echo tailscale up --authkey tskey-secret\nexit 1\n")
    urls = {"NOTIFY_URL": f"{receiver.url}/home", "PING_URL": f"{receiver.url}/check"}

    homelab("--cron", VM_SETUP_SCRIPT=str(script), **urls, **ONLY_PVE3)

    texts = [unwrapped(f"{message.title} {message.text}") for message in receiver.taken()]
    assert [("failed with exit code 1" in text, "tskey-secret" in text) for text in texts] == [(True, False)] * 2
    assert "tskey-secret" in homelab("logs").out
