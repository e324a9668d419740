"""What `init` proposes for a new host: a move if two servers share one, and a virtual IP with the third server."""

import pytest

from support.scenarios.world import NAME, ready_members, servers


@pytest.fixture
def home_of_one_host(lab, quick_start):
    lab.reset("bare")
    home = quick_start(None, on="")
    home.env.unlink()
    home.must("--env", home.env, "init", lab.network.node(1), "--yes", **lab.env_before_init)
    of_three_hosts = {key: None for key in home.settings if key.endswith(("_2", "_3", "_VIP", "_REPLICAS"))}
    home.set(**lab.env_before_init | of_three_hosts)
    home.must("create-cluster")
    return home


def test_third_server_brings_a_virtual_ip(lab, home_of_one_host):
    home = home_of_one_host

    init = home.must("init", "--yes")
    run = home.must("--yes")

    assert ("error" in init.text, home.settings["K3S_SYSTEM_REPLICAS"]) == (False, "all"), init.text
    assert servers(lab) == ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2", NAME}
    assert f"virtual IP {home.settings['K3S_VIP']}" in run.text


def test_third_server_keeps_the_virtual_ip_that_the_owner_has_chosen(lab, home_of_one_host):
    home = home_of_one_host
    home.set(K3S_VIP=lab.network.virtual)

    home.must("init", "--yes")

    assert (home.settings["NODE_3"], home.settings["K3S_VIP"]) == ("pve3", lab.network.virtual)


def test_move_that_would_be_refused_is_not_advised_and_a_further_vm_needs_a_yes(lab, quick_start):
    home = quick_start(on="")
    lab.shell("pve3", "pvesm set local --content backup,images,import,iso")
    home.must("move", NAME, "pve2", "--yes")
    lab.shell("pve2", "qm snapshot 101 one; qm snapshot 102 one")
    text = home.env.read_text()

    for output in (home.must("status").text, home.must("init", "--yes").text):
        assert "it has snapshots" in output
        assert "homelab move" not in output
    assert home.env.read_text() == text

    home.must("init", typed="yes\n\n")
    assert home.settings["NODE_4"] == "pve3"

    home.env.write_text(text)
    lab.fault("node-down", node="pve3")
    assert "share a host" not in home.laptop("init", "--yes").text
