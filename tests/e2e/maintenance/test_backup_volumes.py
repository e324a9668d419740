"""`backup --volumes` makes the nightly backups now, and gets in the way of nothing."""

import json
import signal

import pytest

from support.scenarios import world
from support.scenarios.app_volumes import LONGHORN, add_volume
from support.scenarios.interruptions import killed
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.nights import DAY_S, begin_night, is_locked, list_archives

NAME = "k3s-vm-pve3"
HOSTS = ("pve1", "pve2", "pve3")
TASK_LOG = r"/nodes/pve3/tasks/.*/log"


@pytest.fixture
def home(lab, quick_start):
    home = quick_start("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    return home


def list_all_archives(lab):
    return [archive for host in HOSTS for archive in list_archives(lab, host)]


def list_spans(lab):
    """Return the start and the end of each backup on any host."""
    query = "pvesh get /nodes/{}/tasks --typefilter vzdump --source all --output-format json"
    tasks = [task for host in HOSTS for task in json.loads(lab.shell(host, query.format(host)))]
    return sorted((task["starttime"], task.get("endtime", 0)) for task in tasks)


def when_waiting(clock, lab, action):
    """Do something once, in the command's own thread, while it sleeps beside its backup."""
    pending = [action]
    sleep = clock.sleep

    def sleep_and_act(seconds):
        sleep(seconds)
        if pending and seconds >= 5 and is_locked(lab, "pve3"):
            pending.pop()()

    clock.sleep = sleep_and_act


@pytest.fixture
def meanwhile(lab, home, monkeypatch):
    """Return a function that slows the backup down, and takes what is to happen while the command waits for it."""
    lab.fault("slow-imports", seconds=600)
    monkeypatch.setattr(home.clock, "sleep", home.clock.sleep)
    return lambda action: when_waiting(home.clock, lab, action)


def test_each_vm_with_data_gets_an_archive_without_a_schedule_and_the_rest_is_named(lab, homelab):
    lab.reset("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    lab.fault("pod-on", node="k3s-vm-pve1", kind="local-path", pod="notes")
    add_volume(lab, "wiki", LONGHORN)
    assert f"Would back up {NAME} to local on" in homelab("backup", "--volumes", "--dry-run").out
    assert list_all_archives(lab) == []

    run = homelab("backup", "--volumes", "--json")

    result = json.loads(run.out)
    assert (run.exit_code, [vm["vm"] for vm in result["vms"]]) == (0, ["k3s-vm-pve1", NAME]), run.text
    assert sorted(vm["volume"] for vm in result["vms"]) == sorted(list_all_archives(lab))
    assert "do not cover the volume default/wiki" in run.err
    assert result["vms"][1]["volume"] in homelab("backup", "--list").out


@with_sparse_polling
def test_it_waits_for_a_nightly_backup_and_then_makes_its_own(lab, home):
    lab.fault("slow-imports", seconds=120)
    begin_night(home)

    run = home.must("backup", "--volumes")

    (_, nightly_end), (own_start, _) = list_spans(lab)
    assert (nightly_end <= own_start, len(list_all_archives(lab))) == (True, 2)
    assert "Waiting for another backup on pve3" in run.text


def test_schedule_repairs_a_vm_beside_it_and_starts_no_backup_of_its_own(lab, home, meanwhile):
    home.clock.advance((3660 - home.clock.now()) % DAY_S)

    def repair():
        home.crash("pve2")
        home.tick(4, every=4)
        lab.fault("pod-on", node="k3s-vm-pve1", kind="local-path", pod="notes")
        home.tick(2)
        assert ("k3s-vm-pve2" in world.ready_members(lab), is_locked(lab, "pve3")) == (True, True)
        assert len(list_spans(lab)) == 1
        lab.fault("slow-imports", seconds=0)

    meanwhile(repair)
    run = home.must("backup", "--volumes")

    assert (f"The backup of {NAME} is on" in run.out, len(list_all_archives(lab))) == (True, 2)


def test_it_fails_if_its_backup_makes_way_for_the_repair_of_its_vm(lab, home, meanwhile):
    def repair():
        lab.fault("panic", machine=NAME)
        home.tick(24, every=4)

    meanwhile(repair)
    run = home.laptop("backup", "--volumes")

    assert (run.exit_code, f"cannot back up {NAME}" in run.err) == (1, True), run.text
    assert (list_all_archives(lab), NAME in world.ready_members(lab)) == ([], True)


def test_ctrl_c_stops_the_backup_and_leaves_nothing(lab, home, meanwhile):
    meanwhile(lambda: signal.raise_signal(signal.SIGINT))

    run = home.laptop("backup", "--volumes")

    assert (run.exit_code, f"Stopped the backup of {NAME}" in run.text) == (130, True), run.text
    assert (is_locked(lab, "pve3"), list_all_archives(lab)) == (False, [])
    assert ".part" not in " ".join(lab.shell(host, "find /var/lib/vz -type f") for host in HOSTS)


@with_sparse_polling
def test_backup_outlives_a_kill_and_holds_up_no_other_run(lab, homelab):
    lab.reset("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    lab.fault("slow-imports", seconds=120)
    with killed("GET", TASK_LOG):
        homelab("backup", "--volumes")
    assert (is_locked(lab, "pve3"), homelab().exit_code) == (True, 0)

    run = homelab("backup", "--volumes")

    assert (run.exit_code, len(list_all_archives(lab)), is_locked(lab, "pve3")) == (0, 2, False), run.text


@with_sparse_polling
def test_it_removes_the_lock_that_its_last_backup_has_left(lab, homelab):
    lab.reset("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    with killed("GET", TASK_LOG):
        homelab("backup", "--volumes")
    lab.wait_until(lambda: list_all_archives(lab) and not is_locked(lab, "pve3"))
    lab.shell("pve3", "qm set 102 --lock backup")

    run = homelab("backup", "--volumes")

    assert (run.exit_code, len(list_all_archives(lab)), is_locked(lab, "pve3")) == (0, 2, False), run.text


def test_it_fails_while_k3s_cannot_say_where_the_volumes_are(lab, homelab):
    lab.reset("healthy")
    lab.fault("pod-on", node=NAME, kind="local-path", pod="photos")
    for server in world.servers(lab):
        lab.shell(server, "systemctl stop k3s")

    run = homelab("backup", "--volumes")

    assert (run.exit_code, "cannot tell which VMs have volumes" in run.err) == (1, True), run.text
    assert list_all_archives(lab) == []
