"""The schedule repairs hung VMs while k3s cannot confirm their loss. `scripts/bench --together` has more accidents."""

import shutil

import pytest

from support.scenarios import world
from support.scenarios.interruptions import killed
from support.scenarios.long_waits import with_sparse_polling

HUNG = ("k3s-vm-pve2", "k3s-vm-pve3")


@pytest.fixture
def run_later(lab, homelab, shared_clock):
    """A schedule on the owner's computer, which has seen three healthy servers."""

    def run(minutes, *args):
        shared_clock.advance(60 * minutes)
        return homelab("--cron", *args, BACKUP_DIR="off", HUNG_VM="rebuild")

    lab.reset("self-founded")
    run(20)
    return run


def hang_two(lab):
    for name in HUNG:
        lab.fault("panic", machine=name)


def list_switched_off(lab):
    return [int(write.path.split("/")[-3]) for write in lab.requests if write.path.endswith("/status/shutdown")]


@with_sparse_polling
def test_later_runs_restart_the_second_server_after_a_kill_between_the_two_restarts(lab, run_later):
    systems = world.uuids(lab)
    hang_two(lab)
    assert "will be restarted within" in run_later(2).text

    with killed("POST", ".*/102/status/shutdown"):
        run_later(30)
    run_later(2)  # removes the record of the interrupted restart
    run = run_later(2)

    assert (run.exit_code, world.all_ready(lab), world.uuids(lab)) == (0, True, systems), run.text
    assert set(list_switched_off(lab)) == {101, 102}


@with_sparse_polling
def test_machine_that_has_never_seen_the_cluster_restarts_servers_by_their_tags(lab, homelab, run_later):
    hang_two(lab)
    shutil.rmtree(homelab.home / "state")

    run_later(2)
    run = run_later(30)

    assert (run.exit_code, world.all_ready(lab)) == (0, True), run.text


@with_sparse_polling
def test_cordon_that_k3s_can_no_longer_show_holds_back_every_hung_vm_for_a_day(lab, run_later):
    lab.shell("k3s-vm-pve1", "k3s kubectl cordon k3s-vm-pve2")
    run_later(2)
    hang_two(lab)

    held = run_later(2)
    run_later(22 * 60)

    assert list_switched_off(lab) == []
    assert "was cordoned when k3s last answered" in held.text
    assert "someone may be at work on that VM: its k3s node was cordoned" in held.text
    run_later(2 * 60)
    assert 101 in list_switched_off(lab)


@with_sparse_polling
def test_owner_decides_about_several_systems_that_a_restart_has_not_cured(lab, homelab, run_later):
    disks = [lab.system_disk(vmid) for vmid in (100, 101, 102)]
    for name in ("k3s-vm-pve1", *HUNG):
        lab.fault("broken-system", vm=name)
        lab.fault("panic", machine=name)

    for minutes in (2, 30, 40):
        run_later(minutes)
    status = homelab("status", HUNG_VM="rebuild")

    assert sorted(list_switched_off(lab)) == [100, 101, 102]
    assert [lab.system_disk(vmid) for vmid in (100, 101, 102)] == disks
    assert ("not rebuilt automatically" in status.text, "will rebuild" in status.text) == (True, False), status.text

    first = homelab("rebuild", "k3s-vm-pve1", "--yes")

    advice = first.err[first.err.rindex("error:") :]
    assert ("rebuild k3s-vm-pve2" in advice, "undo" in advice) == (True, False), advice


@with_sparse_polling
def test_old_members_stay_down_during_a_reset_of_etcd_and_when_the_survivor_hangs(lab, run_later):
    hang_two(lab)
    run_later(2)
    lab.shell("k3s-vm-pve1", "systemctl stop k3s; sed -i '/^server:/d' /etc/rancher/k3s/config.yaml")
    lab.shell("k3s-vm-pve1", "k3s server --cluster-reset")

    assert "may have reset etcd" in run_later(30).text

    lab.fault("panic", machine="k3s-vm-pve1")
    run_later(2)
    run_later(30)

    assert list_switched_off(lab) == [100]
