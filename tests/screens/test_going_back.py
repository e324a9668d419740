"""The quick start on three hosts, where the owner rebuilds a VM whose k3s needs something from its old OS."""

from pvelab.network.addresses import FIRST_PREFIX
from support.scenarios import world
from support.scenarios.vpn import depend_on_vpn
from support.screens import PARTLY
from support.terminal import run_on_screen


def test_k3s_waits_on_the_new_os(lab, home, screens):
    depend_on_vpn(lab, "k3s-vm-pve3")
    old_os = home.os_of("pve3")

    exit_code, rows = run_on_screen(home.account, home.clock, "rebuild", "k3s-vm-pve3", "--yes")

    assert (home.os_of("pve3"), world.all_ready(lab), exit_code) == (old_os, True, PARTLY)
    text = "\n".join(("$ homelab rebuild k3s-vm-pve3 --yes", *map(str.rstrip, rows), ""))
    assert text.replace(lab.network.prefix, FIRST_PREFIX) == screens
