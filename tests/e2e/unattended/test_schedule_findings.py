"""The laptop shows what the schedule on pve1 has found and done."""

import json

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME

pytestmark = with_sparse_polling

DAY = 24 * 60


def test_laptop_shows_failing_backups_lost_alerts_unsent_edits_and_a_schedule_that_has_stopped(quick_start, tmp_path):
    (tmp_path / "share").mkdir()
    home = quick_start(SCHEDULE_BACKUP_DIR=tmp_path / "share")
    (tmp_path / "share").rename(tmp_path / "unmounted")
    home.receiver.status = 403
    home.tick(DAY, every=DAY)
    home.tick(6, every=6)

    status = home.must("status").text
    assert "the scheduled backup failed" in status
    assert "If you edit .env, send it to the schedule:" in status
    assert "NOTIFY_URL" in status

    home.clock.advance(2 * DAY * 60)
    home.set(MAX_PARALLEL="2")

    kinds = {finding["kind"] for finding in json.loads(home.must("doctor", "--json").out)["health"]}
    assert kinds == {"schedule-overdue", "notifications-fail", "schedule-outdated"}
    assert "does not have your latest edits" in home.must("plan").err


def test_status_and_a_run_show_an_announced_rebuild_until_the_owner_stops_the_vm(quick_start):
    home = quick_start(HUNG_VM="rebuild")
    home.break_os("pve3")
    home.tick(45, every=10)

    status = home.laptop("status")

    assert "The schedule reports: it is stuck on boot, and will be rebuilt in" in status.out
    assert ["restart", NAME] not in home.hints(status.text)
    run = home.laptop(typed="y\ny\n")
    assert (run.exit_code, "will be rebuilt in" in run.text, "[y/N]" in run.text) == (3, True, False), run.text
    assert ["restart", NAME] not in home.hints(run.text)
    home.must("stop", NAME, "--yes")
    assert "will be rebuilt" not in home.laptop("status").text


def test_repair_is_found_after_a_daily_backup_and_remembered_when_its_machine_is_dead(quick_start):
    home = quick_start(on="me@nas")
    home.crash("pve3")
    home.tick()
    home.tick(DAY + 2, every=DAY + 2)
    home.kill_host("nas")
    assert "Last repair    unknown" in home.must("status").out
    assert "cannot tell whether the schedule has your latest edits" in home.must("plan").err
    home.revive_host("nas")

    assert "status/start" in home.must("logs", "cron").out

    home.must("schedule", "--show")
    home.kill_host("nas")
    assert f"{NAME} went down" in home.must("status").out


def test_host_that_init_adds_is_not_reported_as_an_unsent_edit(lab, quick_start):
    lab.reset("healthy", without="pve3")
    home = quick_start(None, **{key: None for key in lab.env if key.endswith("_3")})

    run = home.must("init", "--yes")

    assert "NODE_3=" in (home.machines["pve1"].root / "homelab.env").read_text()
    assert "latest edits" not in run.text
