"""The quick start on three hosts, with the schedule on pve1."""

from support.screens import read_day


def test_offline_host(home, screens):
    home.kill_host("pve3")
    home.tick(24, every=6)

    assert read_day(home) == screens


def test_stopped_k3s(lab, home, screens):
    lab.shell("k3s-vm-pve2", "systemctl stop k3s")
    home.tick(20, every=4)

    assert read_day(home) == screens


def test_power_cut(home, screens):
    for host in ("pve1", "pve2", "pve3"):
        home.kill_host(host)
    home.tick(30, every=30)
    for host in ("pve1", "pve2", "pve3"):
        home.revive_host(host)
    home.tick(8)

    assert read_day(home) == screens


def test_failed_rebuild(lab, home, screens):
    home.break_os("pve3")
    lab.fault("k3s-trouble", kind="memory-cgroup", machine="k3s-vm-pve3")
    home.tick(130, every=10)

    assert read_day(home) == screens
