"""Lets nights pass in a quick start's home, and looks at the nightly backups. The tests' time zone is UTC."""

from support.scenarios import world

DAY_S = 86_400


def begin_night(home):
    """Skip to just after one o'clock, and let the schedule run once."""
    home.clock.advance((3660 - home.clock.now()) % DAY_S)
    return home.scheduled_runs()


def pass_nights(home, count=1):
    """Each night has a run that starts a backup, and one that sees its end."""
    for _ in range(count):
        begin_night(home)
        home.tick(30, every=30)


def list_archives(lab, host, storage="local"):
    return [word for word in lab.shell(host, f"pvesm list {storage}").split() if "-homelab-" in word]


def is_locked(lab, host):
    return world.vm_on(lab, host)[1]["config"].get("lock") == "backup"
