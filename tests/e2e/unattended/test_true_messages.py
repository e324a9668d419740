"""The newest message of the quick start's schedule stays true when a problem passes or returns."""

from pvelab.workstation.account import add_program
from support.quick_start import quick_start
from support.scenarios.world import NAME

__all__ = ["quick_start"]


def list_endings(home):
    return [message.title.rpartition(": ")[2] for message in home.taken()]


def test_disk_that_is_full_again_is_news_and_reaches_root_if_the_target_is_down(quick_start, lab):
    home = quick_start()
    pve1 = home.machines["pve1"].folder
    add_program(pve1, "sendmail", f"cat >>{pve1}/mails")
    home.tick(10, every=10)
    home.taken()

    free_space = lab.lasting_fault("guest-disk-full", machine=NAME)
    home.tick(12, every=6)
    free_space()
    home.tick()
    assert (list_endings(home), (pve1 / "mails").exists()) == (["needs attention", "healthy again"], False)

    home.receiver.status = 502
    lab.lasting_fault("guest-disk-full", machine=NAME)
    home.tick(18, every=6)
    assert set(list_endings(home)) == {"needs attention"}
    assert (pve1 / "mails").read_text().count("Subject:") == 1


def test_daily_check_alerts_only_after_five_minutes_and_is_repeated_for_its_all_clear(quick_start, lab):
    home = quick_start()
    home.tick(10, every=10)
    home.taken()
    gateway = lab.shell(NAME, "ip -4 route show default").split()[2]
    gateway_returns = lab.lasting_fault("dead-address", address=gateway, machine=NAME)

    home.tick(1440, every=1440)
    assert list_endings(home) == []
    home.tick(6, every=6)
    assert list_endings(home) == ["needs attention"]

    gateway_returns()
    home.tick(15, every=15)
    assert list_endings(home) == ["healthy again"]


def test_host_of_the_schedule_that_keeps_crashing_is_reported_although_no_run_sees_it_down(quick_start):
    home = quick_start()
    home.tick(60, every=60)
    home.taken()

    for _ in range(3):
        home.kill_host("pve1")
        home.tick(6, every=6)
        home.revive_host("pve1")
        home.tick(4, every=4)

    assert [message.title.partition("] ")[2] for message in home.taken()] == ["pve1 keeps restarting: update"]
