"""The quick start on three hosts, with the schedule on pve1."""

from support.quick_start import DAY
from support.scenarios import world
from support.screens import PARTLY, read_day


def test_offline_host(lab, home, screens):
    home.kill_host("pve3")
    home.tick(24, every=6)

    day = read_day(home)

    assert "pve3" in day.urgent_alerts
    assert (len(world.voters(lab)), day.exit_code) == (3, PARTLY)
    assert day.text == screens


def test_dead_pve1_with_backups_on_a_nas(lab, home, screens):
    lab.shell("pve1", "pvesm add nfs nas --server nas --export /backups --content backup")
    lab.shell("pve1", "vzdump 100 --storage nas")
    home.kill_host("pve1")
    world.until_not_ready(lab, "k3s-vm-pve1")
    home.tick(20)

    day = read_day(home)

    assert (len(world.voters(lab)), day.exit_code) == (3, PARTLY)
    assert day.text == screens


def test_dead_host_and_failing_backups(lab, home, screens):
    home.kill_host("pve3")
    lab.fault("on", do="error", command="k3s etcd-snapshot", status=1, text="context deadline exceeded")
    home.tick(3 * DAY, every=DAY)

    day = read_day(home)

    assert "pve3" in day.urgent_alerts
    assert "backup" in day.urgent_alerts
    assert day.text == screens


def test_stopped_k3s(lab, home, screens):
    lab.shell("k3s-vm-pve2", "systemctl stop k3s")
    home.tick(20, every=4)

    day = read_day(home)

    assert "k3s-vm-pve2" in day.urgent_alerts
    assert (len(world.ready_members(lab)), day.exit_code) == (3, 0)
    assert day.text == screens


def test_power_cut(lab, home, screens):
    for host in ("pve1", "pve2", "pve3"):
        home.kill_host(host)
    home.tick(30, every=30)
    for host in ("pve1", "pve2", "pve3"):
        home.revive_host(host)
    home.tick(8)

    day = read_day(home)

    assert (len(world.ready_members(lab)), day.urgent_alerts, day.exit_code) == (3, "", 0)
    assert day.text == screens


def test_failed_rebuild(lab, home, screens):
    old_os = home.os_of("pve3")
    home.break_os("pve3")
    lab.fault("k3s-trouble", kind="memory-cgroup", machine="k3s-vm-pve3")
    home.tick(130, every=10)

    day = read_day(home)

    assert "cgroup" in day.urgent_alerts
    assert (home.os_of("pve3"), day.exit_code) == (old_os, PARTLY)
    assert day.text == screens


def test_two_hung_servers(lab, home, screens):
    home.tick(20, every=20)
    for name in ("k3s-vm-pve2", "k3s-vm-pve3"):
        lab.fault("panic", machine=name)
    home.tick(16, every=4)
    during = read_day(home)
    home.tick(30, every=30)

    after = read_day(home)

    assert "will be restarted" in during.urgent_alerts
    assert (len(world.ready_members(lab)), after.urgent_alerts, after.exit_code) == (3, "", 0)
    assert f"{during.text}\n{after.text}" == screens


def test_hang_beside_a_dead_host(lab, home, screens):
    home.kill_host("pve3")
    home.tick(24, every=8)
    world.hang(lab, "pve2", is_busy=True)
    home.tick(30, every=5)

    day = read_day(home)

    assert "k3s-vm-pve2 is not responding" in day.urgent_alerts
    assert world.ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2"}
    assert day.text == screens
