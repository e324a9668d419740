"""Another host alerts the owner when the schedule falls silent, and only then."""

import pytest

from support.ntfy import serving_ntfy
from support.quick_start import DAY, HOUR
from support.scenarios.world import NAME
from support.watchers import list_leftovers, list_timers, read_mail_titles

SILENT = "Self-repair has fallen silent: needs attention"
BACK = "Self-repair is back: update"


@pytest.fixture
def watched_home(quick_start):
    """Return a function that builds a home after its first run, where only a real run postpones the alarm."""

    def build(**settings):
        home = quick_start(**{"BACKUP_DIR": "off"} | settings)
        for machine in home.machines.values():
            machine.skips_runs = False
        home.tick()
        home.taken()
        return home

    return build


def titles(messages):
    return [message.title.partition("] ")[2] for message in messages]


def test_each_death_of_the_schedules_host_gets_one_alert_and_one_all_clear(lab, watched_home):
    home = watched_home()
    assert "pve2 alerts you if the schedule is silent for 24m." in home.must("status", "--details").out

    home.kill_host("pve1")
    home.tick(23)
    assert home.taken() == []
    home.tick(2)
    (alert,) = home.taken()
    assert (titles([alert]), alert.priority) == ([SILENT], "high")
    assert alert.text.startswith("pve2 no longer hears from the schedule on pve1.")
    home.tick(HOUR, every=30)
    home.revive_host("pve1")
    home.tick(8, every=4)
    assert titles(home.taken()) == [BACK]

    home.kill_host("pve1")
    home.tick(25)
    (alert,) = home.taken()
    assert alert.text.endswith("run: homelab schedule --on pve2")
    moved = home.must("schedule", "--on", "pve2", "--yes")
    assert "From its first run on, pve3 alerts you" in moved.out
    assert (titles(home.taken()), list_leftovers(lab)) == ([BACK], [])
    home.tick()
    assert list_timers(lab) == ["pve3"]


def test_reboot_of_fifteen_minutes_just_before_a_postponement_wakes_nobody(lab, watched_home):
    home = watched_home()
    home.tick(4)
    home.clock.advance(110)

    home.kill_host("pve1")
    home.clock.advance(15 * 60)
    home.revive_host("pve1")
    home.tick(4)

    assert SILENT not in titles(home.taken())
    assert list_timers(lab) == ["pve2"]


def test_stopped_cron_is_mailed_to_root_while_the_url_fails_and_no_line_has_the_url(lab, watched_home):
    home = watched_home(on="me@nas")
    home.receiver.status = 503

    home.clock.advance(25 * 60)
    home.receiver.status = 200
    home.taken()
    home.tick(8, every=4)

    assert (read_mail_titles(lab, "pve1"), home.taken()) == ([SILENT, BACK], [])
    arguments = [word for request in lab.requests for argv in request.programs if argv[0] != "printf" for word in argv]
    logs = [path.read_text() for path in home.machines["nas"].home.rglob("*.log")]
    assert not any(home.receiver.url in text for text in (*arguments, *logs))


def test_owner_with_both_alarms_gets_a_reminder_and_one_all_clear(shared_clock, watched_home):
    with serving_ntfy(shared_clock) as ntfy:
        home = watched_home(on="me@nas", NOTIFY_URL=ntfy.topic_url, PING_URL=ntfy.alarm_url)
        ntfy.taken()

        home.kill_host("nas")
        home.tick(70, every=35)
        home.revive_host("nas")
        home.tick()

        assert titles(ntfy.taken()) == [SILENT, "Self-repair has been silent for 1h: needs attention", BACK]
        assert len(ntfy.waiting) == 1


def test_next_host_watches_while_the_first_is_down_or_no_longer_in_env(lab, watched_home):
    home = watched_home()

    home.kill_host("pve2")
    home.tick(6, every=6)
    assert list_timers(lab) == ["pve3"]
    home.revive_host("pve2")
    home.tick(6, every=6)
    assert (list_timers(lab), len(list_leftovers(lab))) == (["pve2"], 1)

    home.set(**dict.fromkeys(key for key in home.settings if key.endswith("_2")))
    home.must("schedule", "--yes")
    home.tick(6, every=6)
    assert list_timers(lab) == ["pve3"]


def test_host_that_refuses_ssh_is_passed_over_and_status_says_if_none_is_left(lab, watched_home):
    home = watched_home()
    lab.fault("ssh-refused", node="pve2")

    home.tick(6, every=6)
    assert "pve3" in list_timers(lab)
    lab.fault("ssh-refused", node="pve3")
    (run,) = home.tick(6, every=6)

    assert run.exit_code == 0
    assert "No host watches the schedule, because no other host" in home.must("schedule", "--show").out


def test_stop_lets_the_schedules_host_be_off_for_a_day(watched_home):
    home = watched_home()

    for runs_before_the_shutdown in (0, 1):
        home.must("stop", "pve1", "--yes")
        home.tick(6 * runs_before_the_shutdown, every=6)
        home.kill_host("pve1")
        home.tick(23 * HOUR, every=23 * HOUR)
        assert home.taken() == []
        home.tick(2 * HOUR, every=2 * HOUR)
        assert titles(home.taken()) == [SILENT]

        home.revive_host("pve1")
        home.clock.advance(120)
        home.must("start", "pve1", "--yes")
        home.tick()
        assert BACK in titles(home.taken())


def test_stop_of_another_vm_keeps_the_alarm_and_stop_all_removes_it_until_the_start(lab, watched_home):
    home = watched_home(on="me@nas")
    home.must("stop", "pve3", "--yes")
    assert list_timers(lab) == ["pve1"]

    home.must("stop", "--all", "--yes")
    assert list_timers(lab) == []
    home.tick(12, every=6)
    home.kill_host("nas")
    home.tick(2 * DAY, every=DAY)
    assert (home.taken(), list_leftovers(lab)) == ([], [])

    home.revive_host("nas")
    home.must("start", "--all", "--yes")
    home.tick()
    assert list_timers(lab) == ["pve1"]


def test_off_leaves_nothing_even_without_a_quorum_and_sends_no_all_clear(lab, watched_home):
    home = watched_home(on="me@nas")
    home.clock.advance(25 * 60)
    assert titles(home.taken()) == [SILENT]
    home.kill_host("pve2")
    home.kill_host("pve3")
    home.clock.advance(60)

    home.must("schedule", "--off")

    assert (list_timers(lab), list_leftovers(lab), home.taken()) == ([], [], [])


def test_move_to_the_laptop_ends_the_alert_and_the_laptop_may_sleep(lab, watched_home):
    home = watched_home()
    home.clock.advance(25 * 60)

    home.must("schedule", "--here")
    home.tick()
    home.clock.advance(8 * 3600)

    assert (titles(home.taken()), list_leftovers(lab)) == ([SILENT, BACK], [])


def test_longer_interval_gets_a_longer_wait_at_once(watched_home):
    home = watched_home()

    home.must("schedule", "--every", "60")
    home.tick(2 * HOUR, every=HOUR)
    assert home.taken() == []

    home.kill_host("pve1")
    home.tick(139, every=139)
    assert home.taken() == []
    home.tick(2)
    assert titles(home.taken()) == [SILENT]


def test_paused_schedule_is_not_silent(lab, watched_home):
    home = watched_home()
    lab.shell("pve1", f"pvesh create /pools --poolid {home.machines['pve1'].root.name}-paused")

    runs = home.tick(36, every=18)

    assert [run.exit_code for run in runs] == [1, 1]
    assert SILENT not in titles(home.taken())


def test_watcher_that_has_lost_the_quorum_is_still_reached(lab, watched_home):
    home = watched_home()
    lab.fault("cut-off", node="pve2")

    home.tick(36, every=18)

    assert SILENT not in titles(home.taken())
    assert list_timers(lab) == ["pve2"]


def test_run_that_waits_for_a_proxmox_task_is_not_silent(lab, watched_home):
    home = watched_home()
    home.clock.advance(23 * 60)
    home.crash("pve3")
    lab.fault("slow-tasks", kind="qmstart", seconds=100)

    home.scheduled_runs()

    assert titles(home.taken()) == [f"{NAME} went down and was started: update"]


def test_recovery_of_the_schedules_host_may_take_longer_than_the_wait(lab, watched_home):
    home = watched_home(on="pve3")
    home.kill_host("pve3")
    home.clock.advance(23 * 60)

    home.must("recover", "pve3", "--yes")

    assert SILENT not in titles(home.taken())
    assert list_leftovers(lab) == []


def test_moved_schedule_takes_the_timer_from_a_host_that_has_just_left_env(lab, watched_home):
    home = watched_home()
    home.set(**{key: None for key in home.settings if key.endswith("_2")})

    home.must("schedule", "--on", "pve3", "--yes")

    assert list_timers(lab) == []


def test_mail_that_cannot_leave_the_schedules_host_is_sent_from_the_watchers(lab, watched_home):
    home = watched_home(NOTIFY_URL=None)
    for sendmail in home.machines["pve1"].folder.rglob("sendmail"):
        sendmail.write_text("#!/bin/sh\ncat > /dev/null; echo 'No space left on device' >&2; exit 75\n")
    lab.lasting_fault("bridge-missing", node="pve3")
    home.crash("pve3")

    home.tick(20, every=4, until=lambda: read_mail_titles(lab, "pve2"))
    home.tick()

    (title,) = read_mail_titles(lab, "pve2")
    assert title.endswith("needs attention")


def test_host_without_a_block_watches_if_env_has_no_other_and_can_take_the_schedule_over(lab, watched_home):
    home = watched_home()
    home.set(**{key: None for key in home.settings if key.endswith(("_2", "_3"))})
    home.must("schedule", "--yes")
    home.tick(30, every=15)
    assert SILENT not in titles(home.taken())
    assert "pve2 alerts you if the schedule is silent for 24m." in home.must("schedule", "--show").out

    home.kill_host("pve1")
    home.tick(25)
    (alert,) = home.taken()
    assert alert.text.endswith("run: homelab schedule --on pve2")

    home.must("schedule", "--on", "pve2", "--yes")
    home.tick()
    assert list_timers(lab) == ["pve3"]
