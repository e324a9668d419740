"""A cluster that is older than homelab. The first four days are the four scenarios of the runbook."""

from support.scenarios import world
from support.screens import PARTLY, read_day

VMS = {"k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}
NEW_NODE = {"NODE_3": "pve3", "STORAGE_3": "vmdata", "CPU_RATIO_3": 0.8, "MEMORY_RATIO_3": 0.5}


def test_fresh_setup(lab, quick_start, screens):
    home = quick_start("fresh", on="")
    for number in (1, 2, 3):  # with DHCP, the addresses would depend on which VM boots first
        home.set(**{f"CLOUD_IP_CONFIG_{number}": f"ip={lab.network.prefix}200.{number}/16,gw={lab.network.gateway}"})

    day = read_day(home)

    assert (world.ready_members(lab), day.exit_code) == (world.ALL_MEMBERS, 0)
    assert day.text == screens


def test_stuck_vm(lab, joined_home, screens):
    home = joined_home(servers=2)
    home.add_photo("pve3")
    home.break_os("pve3")
    world.until_not_ready(lab, "k3s-vm-pve3")

    day = read_day(home)

    assert (world.ready_members(lab), day.exit_code) == (VMS, 0)
    assert home.has_photo("pve3")
    assert day.text == screens


def test_new_node(lab, joined_home, screens):
    home = joined_home(servers=2, vms=2)
    home.set(**NEW_NODE)

    day = read_day(home)

    assert (world.ready_members(lab), day.exit_code) == (VMS, 0)
    assert day.text == screens


def test_healthy(lab, joined_home, screens):
    home = joined_home()
    systems = world.uuids(lab)

    day = read_day(home)

    assert (world.uuids(lab), day.exit_code) == (systems, 0)
    assert day.text == screens


def test_power_cut_leaves_the_vms_off(lab, joined_home, screens):
    home = joined_home(servers=2)
    systems = world.uuids(lab)
    for host in ("pve1", "pve2", "pve3"):
        home.kill_host(host)
    home.tick(10)
    for host in ("pve1", "pve2", "pve3"):
        home.revive_host(host)
    home.tick(20)

    day = read_day(home)

    assert (world.uuids(lab), world.ready_members(lab), day.exit_code) == (systems, VMS, 0)
    assert "host key" not in day.text  # an unlisted server may answer a moment before the listed one
    assert day.text == screens


def test_server_has_a_new_address(lab, joined_home, screens):
    home = joined_home(on=None, servers=2)
    systems = world.uuids(lab)
    home.tick()
    lab.fault("new-address", machine="k3s-vm-pve1")
    home.tick(16, every=8)

    day = read_day(home)

    assert "address" in day.urgent_alerts
    assert (world.uuids(lab), day.exit_code) == (systems, PARTLY)
    assert day.text == screens


def test_offline_host_and_full_pool(lab, joined_home, screens):
    home = joined_home()
    lab.fault("storage-full", node="pve2", storage="local-zfs")
    home.kill_host("pve3")
    home.tick(20)

    day = read_day(home)

    assert (len(world.voters(lab)), day.exit_code) == (3, PARTLY)
    assert day.text == screens


def test_stopped_k3s_and_missing_bridge(lab, joined_home, screens):
    home = joined_home(servers=1, vms=2)
    home.set(**NEW_NODE)
    lab.fault("bridge-missing", node="pve3")
    lab.shell("k3s-vm-pve2", "systemctl stop k3s-agent")
    world.until_not_ready(lab, "k3s-vm-pve2")

    day = read_day(home)

    assert (world.ready_members(lab), day.exit_code) == (VMS - {"k3s-vm-pve3"}, PARTLY)
    assert day.text == screens
