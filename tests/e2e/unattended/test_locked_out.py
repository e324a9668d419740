"""While another machine's run holds the lock, the schedule waits silently, and nothing counts as an attempt."""

import signal
import time

from support.scenarios.interruptions import Ending, killed
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, ONLY_PVE3, all_ready, before, until_not_ready

CRON = ("--cron", "--every", "5")
HOLDER = "laptop-1f2e3d4c/0a0b0c0d"


def lock(lab, comment=f"homelab: run of {HOLDER} until 2100-01-01T00:00:00Z"):
    lab.shell("pve1", f"pvesh create /pools --poolid homelab-run --comment '{comment}'")


def unlock(lab):
    lab.shell("pve1", "pvesh delete /pools/homelab-run")


def test_vm_that_has_waited_a_quarter_of_an_hour_gets_an_alert_and_an_all_clear(lab, homelab, shared_clock, receiver):
    lab.reset("healthy")
    urls = {"NOTIFY_URL": f"{receiver.url}/notify", "PING_URL": receiver.url}
    homelab(*CRON)
    lock(lab)
    lab.power_off(102)
    written = len(lab.writes)

    first = homelab(*CRON, **urls)
    assert (first.exit_code, first.text, [message.path for message in receiver.taken()]) == (4, "", ["/0"])

    shared_clock.advance(15 * 60)
    assert [homelab(*CRON, **urls).exit_code for _ in range(2)] == [4, 4]
    messages = receiver.taken()
    assert [message.path for message in messages] == ["/4", "/notify", "/4"]
    assert messages[1].title.endswith(f"{NAME} is waiting for a repair: needs attention")
    assert HOLDER in messages[1].text
    assert lab.writes[written:] == []

    unlock(lab)
    assert homelab(*CRON, **urls).exit_code == 0
    assert all_ready(lab)
    assert f'Resolved "{NAME} is waiting for a repair"' in receiver.taken()[-1].title

    lock(lab)
    lab.power_off(102)
    assert homelab(*CRON, **urls).text == "", "the earlier wait still counts"


def test_lock_that_never_ends_is_reported_after_a_day(lab, homelab, shared_clock):
    lab.reset("healthy")
    lock(lab)
    runs = []

    for seconds in (0, 3600, 86_400):
        shared_clock.advance(seconds)
        runs.append(homelab(*CRON, **ONLY_PVE3))

    assert [(run.exit_code, "locked out for" in run.err) for run in runs] == [(4, False), (4, False), (4, True)]


@with_sparse_polling
def test_hung_vm_is_restarted_by_the_first_run_after_the_lock(lab, homelab, shared_clock):
    """The comment names no run, so the schedule learns that it is locked out only when the restart is due."""
    lab.reset("healthy")
    shared_clock.advance(3600)
    homelab(*CRON, **ONLY_PVE3)
    lab.fault("panic", machine=NAME)
    until_not_ready(lab, NAME)
    lock(lab, "mine")

    locked_out = homelab(*CRON, **ONLY_PVE3)
    unlock(lab)
    run = homelab(*CRON, **ONLY_PVE3)

    assert (locked_out.exit_code, locked_out.text) == (4, "")
    assert run.exit_code == 0, run.text
    assert all_ready(lab)


def test_failure_during_a_run_that_began_later_is_no_news(lab, homelab):
    lab.reset("healthy")
    homelab(*CRON)
    lab.fault("node-down", node="pve3")
    before(lab, "GET /nodes/pve1/qemu/100/config", lambda: lock(lab))

    run = homelab("--cron")

    assert (run.exit_code, run.text) == (4, "")


def test_status_and_plan_name_the_run_that_is_restarting_a_vm_until_its_lock_is_gone(lab, homelab):
    lab.reset("healthy")
    with killed("POST", "/nodes/pve3/qemu/102/status/start"):
        homelab("restart", "pve3", "--yes")
    assert "To resume" in homelab("status").text, "this machine knows that its own run is dead"
    unlock(lab)
    lock(lab)

    runs = [homelab("status"), homelab("status", "--json"), homelab("plan")]

    assert [(HOLDER in run.text, "To resume" in run.text) for run in runs] == [(True, False)] * 3
    assert "Unfinished" not in runs[0].text


def test_locked_out_growth_of_a_disk_is_left_to_the_next_run(lab, homelab):
    lab.reset("healthy")
    homelab(**ONLY_PVE3)
    lock(lab)
    larger = {"VM_DISK_SIZE_3": "300G", **ONLY_PVE3}

    locked_out = homelab("--yes", **larger)
    unlock(lab)
    run = homelab("--yes", **larger)

    assert locked_out.exit_code == 4, locked_out.text
    assert "was grown to" in run.text


def test_schedule_is_silent_about_a_running_rebuild_and_finishes_it_soon_after_ctrl_c(lab, quick_start):
    home = quick_start()
    home.tick()
    old_os = home.os_of("pve3")
    before(lab, "POST /nodes/pve3/qemu/102/status/start", Ending(signal.SIGINT).give)
    assert home.laptop("rebuild", NAME, "--yes").exit_code == 130

    lock(lab)  # as if that run were still at work
    assert ([run.exit_code for run in home.tick(20, every=5)], home.taken()) == ([4] * 4, [])
    unlock(lab)

    until = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(home.clock.now() + 1800))
    lock(lab, f"homelab: run of {HOLDER} until {until}")  # as if it had been killed
    assert (home.tick(10, every=10)[0].exit_code, home.taken()) == (4, [])
    home.tick(4, every=4)
    assert home.taken()[0].title.endswith(f"{NAME} is waiting for a repair: needs attention")
    unlock(lab)

    assert ([run.exit_code for run in home.tick()], all_ready(lab), home.os_of("pve3") != old_os) == ([0], True, True)
