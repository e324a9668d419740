"""A schedule that runs every five minutes causes no more alarms or attempts than one that runs every 30."""

from bench.common.household import back_up_in_stop_mode, wait_until
from bench.week import Week
from support.quick_start import QuickStart
from support.scenarios.world import ONLY_PVE3, all_ready, uuids, vm_on

CRON = ("--cron", "--every", "5")
GOOD_PING = [("/ping/0", "")]


def test_first_hour_of_the_week_with_backups_a_reboot_and_a_restore(lab, shared_clock, tmp_path, monkeypatch):
    with QuickStart(lab, shared_clock, tmp_path, patch=monkeypatch) as home:
        week = Week(home, "troubled")
        week.play(range(0, 61, 5))

    assert [count for count in week.count() if not count.is_right] == [], week.runs


def run_next(home, seconds):
    """Return the exit code of the next scheduled run, and the path and priority of what it has sent."""
    wait_until(home.clock, home.clock.now() + seconds)
    (run,) = home.scheduled_runs()
    return run.exit_code, [(message.path, message.priority) for message in home.taken()]


def add_ping(home):
    home.set(PING_URL=f"{home.receiver.url}/ping")
    home.schedule("pve1")


def test_backup_in_stop_mode_and_reboot_of_a_host_cause_no_alarm_and_no_start(lab, quick_start):
    home = quick_start(on="", STOPPED_VM="start", BACKUP_DIR="off")
    add_ping(home)

    back_up_in_stop_mode(lab)
    during_backup, after_backup = run_next(home, 30), run_next(home, 600)
    lab.fault("bulk-shutdown", node="pve3", seconds=600)
    stopping, stopped = run_next(home, 60), run_next(home, 120)

    assert during_backup == stopping == stopped == (3, GOOD_PING)
    assert (after_backup, vm_on(lab, "pve3")[1]["status"]) == ((0, GOOD_PING), "stopped")
    assert "pve3 is shutting down its guests" in home.laptop("status").text


def test_schedule_that_cannot_reach_proxmox_reports_that_after_five_minutes_unless_all_vms_are_stopped(
    lab, quick_start
):
    home = quick_start(on="")
    add_ping(home)
    lab.fault("api-down")
    lab.fault("ssh-refused")

    (first,) = home.scheduled_runs()

    assert (first.exit_code, first.text, [message.path for message in home.taken()]) == (1, "", ["/ping/0"])
    assert run_next(home, 240) == (1, GOOD_PING)
    assert sorted(run_next(home, 120)[1]) == [("/ping/1", ""), ("/topic", "high")]

    lab.clear_faults()
    run_next(home, 120)
    home.must("stop", "--all", "--yes")
    run_next(home, 120)
    lab.fault("api-down")
    lab.fault("ssh-refused")
    assert [run_next(home, seconds) for seconds in (120, 1200)] == [(1, GOOD_PING)] * 2


def test_outage_of_every_host_is_notified_only_after_a_quarter_of_an_hour(lab, homelab, shared_clock, receiver):
    lab.reset("self-founded", servers=1)
    homelab(*CRON)
    for node in lab.spec.nodes:
        lab.fault("node-down", node=node.name)
    sent = []

    for _ in range(2):
        run = homelab(*CRON, NOTIFY_URL=f"{receiver.url}/notify", PING_URL=receiver.url)
        sent.append((run.exit_code, [message.path for message in receiver.taken()]))
        shared_clock.advance(16 * 60)

    assert sent == [(1, ["/0"]), (1, ["/1", "/notify"])]


def test_hosts_that_are_off_after_a_stop_of_all_vms_are_never_notified(lab, homelab, shared_clock, receiver):
    lab.reset("self-founded", servers=1)
    assert homelab("stop", "--all", "--yes").exit_code == 0
    for node in lab.spec.nodes:
        lab.fault("node-down", node=node.name)

    for words in (CRON, CRON, ("--cron",)):
        run = homelab(*words, NOTIFY_URL=f"{receiver.url}/notify", PING_URL=receiver.url)
        assert (run.exit_code, run.text, [message.path for message in receiver.taken()]) == (1, "", ["/0"])
        shared_clock.advance(2 * 86_400)


def test_failed_start_is_not_repeated_and_the_rebuild_is_announced_once(lab, homelab, shared_clock):
    lab.reset("stopped")
    lab.fault("task-fails", kind="qmstart")
    first = homelab(*CRON, **ONLY_PVE3)
    writes = lab.writes
    shared_clock.advance(5 * 60)

    second = homelab(*CRON, **ONLY_PVE3)
    third = homelab(*CRON, **ONLY_PVE3)

    assert "cannot start" in first.text
    assert "wait 30 minutes before they rebuild it" in second.text
    assert (third.exit_code, third.text, lab.writes) == (first.exit_code, "", writes)


def test_only_server_that_is_killed_again_and_again_is_started_each_time_and_keeps_its_os(lab, homelab, shared_clock):
    def run_after(minutes):
        shared_clock.advance(60 * minutes)
        return homelab("--cron", "--every", "1", BACKUP_DIR="off")

    lab.reset("self-founded", servers=1)
    run_after(0)
    before = uuids(lab)
    for _ in range(3):
        lab.fault("oom-kill", vmid=100)
        run = run_after(1)
        assert (run.exit_code, all_ready(lab)) == (0, True), run.text
    assert "it has gone down 3 times in 24 hours; pve1 ran out of memory" in run.out

    lab.fault("oom-kill", vmid=100)
    delayed = run_after(1)
    assert vm_on(lab, "pve1")[1]["status"] == "stopped"
    assert "keeps going down: pve1 ran out of memory" in delayed.err

    resumed = run_after(29)
    assert (resumed.exit_code, all_ready(lab), uuids(lab)) == (0, True, before), resumed.text
