"""A cluster with two servers and an agent that is older than homelab."""

from support.screens import read_day


def test_power_cut_leaves_the_vms_off(joined_home, screens):
    home = joined_home(servers=2)
    for host in ("pve1", "pve2", "pve3"):
        home.kill_host(host)
    home.tick(10)
    for host in ("pve1", "pve2", "pve3"):
        home.revive_host(host)
    home.tick(20)

    assert read_day(home) == screens


def test_server_has_a_new_address(lab, joined_home, screens):
    home = joined_home(on=None, servers=2)
    home.tick()
    lab.fault("new-address", machine="k3s-vm-pve1")
    home.tick(16, every=8)

    assert read_day(home) == screens
