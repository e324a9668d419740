"""The schedule backs up each VM with volumes at night, and its backup yields to all other work."""

import json

import pytest

from support.scenarios import world
from support.scenarios.nights import DAY_S, begin_night, is_locked, list_archives, pass_nights

NAME = "k3s-vm-pve3"


@pytest.fixture
def home(lab, quick_start):
    home = quick_start("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    home.tick()
    home.taken()
    return home


@pytest.fixture
def busy_home(lab, home):
    """The backup has begun, and would take three hours."""
    lab.fault("slow-imports", seconds=3 * 3600)
    begin_night(home)
    home.tick()
    assert is_locked(lab, "pve3")
    lab.fault("slow-imports", seconds=0)
    return home


def list_all_archives(lab):
    return {host: list_archives(lab, host) for host in ("pve1", "pve2", "pve3")}


def list_leftovers(lab):
    files = " ".join(lab.shell(host, "find /var/lib/vz -type f") for host in ("pve1", "pve2", "pve3"))
    disks = json.dumps(lab.snapshot()["volumes"])
    return [word for word in f"{files} {disks}".split() if ".part" in word or "-fleece-" in word]


@pytest.mark.parametrize("on", [("--on", "pve1", "--yes"), ()], ids=["on a host", "here"])
def test_schedule_says_where_the_data_goes_and_what_it_survives(lab, quick_start, on):
    home = quick_start("healthy", on="")
    lab.shell("pve1", "pvesm add nfs nas --server nas --export /backups --content backup")

    run = home.must("schedule", *on)

    assert run.text.count("nightly to nas. There, the backups survive a dead drive or a dead host.") == 1


def test_volume_is_backed_up_to_another_host_in_silence(lab, home):
    pass_nights(home, 3)

    archives = list_all_archives(lab)
    assert (archives["pve3"], len(archives["pve1"] + archives["pve2"])) == ([], 3)
    assert [message.title for message in home.taken()] == []
    assert "freeze-fs-on-backup=0" in lab.shell("pve3", "qm config 102")
    backup = json.loads(home.must("status", "--json").out)["nodes"][2]["backup"]
    assert backup["volume"] == max(archives[backup["host"]])


def test_laptop_reports_an_overdue_first_backup_before_the_schedules_daily_check_does(home):
    def list_findings():
        return [finding["kind"] for finding in json.loads(home.laptop("status", "--json").out)["health"]]

    home.clock.advance(DAY_S)
    assert "volume-without-backup" not in list_findings()

    home.clock.advance(2 * DAY_S)
    assert "volume-without-backup" in list_findings()


@pytest.mark.parametrize(
    ("words", "settings"),
    [(("stop", "--all", "--yes"), {}), (("--yes",), {"VM_MEMORY_3": "3G"})],
    ids=["stop", "a run that resizes"],
)
def test_command_that_takes_the_vm_down_cancels_the_backup(lab, busy_home, words, settings):
    began = busy_home.clock.now()
    busy_home.set(**settings)

    run = busy_home.must(*words)

    assert "Cancelled the nightly backup of VM 102" in run.text
    assert busy_home.clock.now() - began < 900
    assert (is_locked(lab, "pve3"), list_leftovers(lab)) == (False, [])


def test_dry_run_leaves_the_backup_running_and_is_not_refused_for_it(lab, busy_home):
    run = busy_home.must("plan", "rebuild", NAME)

    assert ("would be cancelled first" in run.text, "locked" in run.text) == (True, False)
    assert is_locked(lab, "pve3")


def test_owners_job_gets_the_host_and_the_backup_is_repeated_afterwards(lab, busy_home):
    lab.fault("backup-job", node="pve3", seconds=600, vmids="900")

    busy_home.tick()
    assert (is_locked(lab, "pve3"), list_leftovers(lab)) == (False, [])

    busy_home.tick(180, every=60)
    assert sum(map(len, list_all_archives(lab).values())) == 1
    assert busy_home.taken() == []


def test_vm_that_dies_with_its_backup_is_started_and_its_backups_pause(lab, busy_home):
    lab.fault("backup-killed", node="pve3")
    lab.fault("oom-kill", vmid=102)

    busy_home.tick(8, every=4)
    assert NAME in world.ready_members(lab)
    assert "went down during its nightly backup" in "".join(message.text for message in busy_home.taken())

    pass_nights(busy_home)
    assert not any(list_all_archives(lab).values())
