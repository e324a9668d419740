"""What `init` chooses in homes like those that people have, and how it explains each guess."""

import pytest

from unit.cli.commands.init.homes import Guest, Host, Init, Storage, interface

pytestmark = pytest.mark.slow

SSD = Storage("local-lvm", 140, "ssd")
LAN = interface("vmbr0", "192.168.4")
TRUNK = interface("vmbr0")


def at(address):
    return f"ip={address}/24,gw={address.rpartition('.')[0]}.1"


@pytest.mark.parametrize(
    ("storages", "chosen", "said"),
    [
        ([SSD, Storage("media", 7000, "hdd")], "local-lvm", "local-lvm, SSD"),
        ([SSD, Storage("backups", 1300, "usb"), Storage("files", 900, "hdd")], "local-lvm", "local-lvm, SSD"),
        ([SSD, Storage("fast", 900, "nvme"), Storage("media", 7000, "hdd")], "fast", "fast, SSD"),
        ([Storage("raid", 500, "unknown"), Storage("media", 7000, "hdd")], "raid", "on raid  "),
        ([SSD, Storage("raid", 900, "unknown")], "local-lvm", "local-lvm, SSD"),
        ([Storage("full", 10, "ssd"), Storage("raid", 900, "unknown")], "raid", "on raid  "),
        ([Storage("boot", 90, "unknown"), Storage("raid", 900, "unknown")], "raid", "If boot is on an SSD, choose"),
        ([Storage("tiny", 20, "ssd")], "tiny", "16 GiB on tiny"),
        ([Storage("disk", 500, "hdd"), Storage("backups", 4000, "usb")], "disk", "on pve1 is on a hard disk"),
        ([Storage("disk", 500, "hdd"), Storage("nas", 9000, "nfs")], "disk", "disk, hard disk"),
        ([Storage("stick", 500, "usb")], "stick", "on a USB disk, which may be too slow for k3s."),
        ([Storage("full", 10, "ssd"), Storage("media", 7000, "hdd")], "media", "which may be too slow for k3s.\n"),
        ([Storage("full", 10, "ssd"), Storage("nas", 9000, "nfs")], "nas", "nas on pve1 is a network storage"),
    ],
)
def test_vm_avoids_slow_disks_and_says_so_if_it_cannot(storages, chosen, said):
    init = Init(Host(storages=storages)).play()

    assert init.values["STORAGE_1"] == chosen
    assert said in init.text


def test_owner_who_chooses_an_unknown_disk_is_told_of_the_ssd():
    init = Init(Host(storages=(SSD, Storage("raid", 900, "unknown"))), answers=["storage", "raid", "", ""]).play()

    assert "is on a fast disk, as k3s needs. local-lvm is on an SSD." in init.text


def test_disks_that_cannot_be_read_change_nothing():
    init = Init(Host(storages=(SSD, Storage("media", 7000, "hdd")), unreadable=("disks", "vlans"))).play()

    assert init.vms == [("pve1", "media", "vmbr0", at("192.168.4.254"))]
    assert "Permission" not in init.text


IN_VLAN = (Guest("vmbr0.30"), Guest("vmbr0.30", "10.0.30.5", is_container=True))
INTERNAL = interface("vmbr1", is_internal=True)
ROUTER_HOST = (TRUNK, interface("vmbr0.10", "10.0.10"), interface("vmbr1"))
NETWORKS = {
    "flat": ([Host(guests=(Guest(),))], ["vmbr0"], ["192.168.4.254"]),
    "host in a VLAN": ([Host(interfaces=(TRUNK, interface("vmbr0.30", "10.0.30")))], ["vmbr0.30"], ["10.0.30.254"]),
    "VLAN on a port, not on a bridge": (
        [Host(interfaces=(interface("eno1.5", "10.0.5"), LAN))],
        ["vmbr0"],
        ["192.168.4.254"],
    ),
    "all guests in a VLAN": ([Host(guests=IN_VLAN)], ["vmbr0.30"], ["10.0.30.254"]),
    "the guests of one host decide for all": (
        [Host(guests=IN_VLAN), Host()],
        ["vmbr0.30", "vmbr0.30"],
        ["10.0.30.253", "10.0.30.254"],
    ),
    "one guest beside the host": ([Host(guests=(*IN_VLAN, Guest()))], ["vmbr0"], ["192.168.4.254"]),
    "VLAN 1 is untagged": ([Host(guests=(Guest("vmbr0.1"),))], ["vmbr0"], ["192.168.4.254"]),
    "most guests win": ([Host(guests=(Guest("vmbr0.20", "10.0.20.5"), *IN_VLAN))], ["vmbr0.30"], ["10.0.30.254"]),
    "a guest has the highest address": (
        [Host(guests=(Guest("vmbr0.30", "10.0.30.254"),))],
        ["vmbr0.30"],
        ["10.0.30.253"],
    ),
    "a router is the only guest": (
        [Host(interfaces=ROUTER_HOST, guests=(Guest("vmbr1 vmbr0"),))],
        ["vmbr0.10"],
        ["10.0.10.254"],
    ),
    "services behind a bastion": (
        [Host(interfaces=(LAN, INTERNAL), guests=(Guest("vmbr0 vmbr1"), Guest("vmbr1", "10.9.9.5")))],
        ["vmbr0"],
        ["192.168.4.254"],
    ),
    "NAT on one host": (
        [Host(interfaces=(LAN, INTERNAL), guests=(Guest("vmbr1", "10.9.9.5"),))],
        ["vmbr1"],
        ["10.9.9.254"],
    ),
    "NAT cannot connect two hosts": (
        [Host(interfaces=(LAN, INTERNAL), guests=(Guest("vmbr1", "10.9.9.5"),)), Host(interfaces=(LAN, INTERNAL))],
        ["vmbr0", "vmbr0"],
        ["192.168.4.253", "192.168.4.254"],
    ),
    "only one host has the guests' bridge": (
        [Host(interfaces=(LAN, interface("vmbr1")), guests=(Guest("vmbr1", "10.9.9.5"),)), Host()],
        ["vmbr0", "vmbr0"],
        ["192.168.4.253", "192.168.4.254"],
    ),
    "an internal bridge without a gateway": (
        [Host(interfaces=(LAN, INTERNAL), guests=(Guest("vmbr1"),))],
        ["vmbr0"],
        ["192.168.4.254"],
    ),
    "the cluster address is in a VLAN for corosync": (
        [Host(interfaces=(interface("vmbr0.50", "10.0.50", has_gateway=False), LAN))] * 2,
        ["vmbr0", "vmbr0"],
        ["192.168.4.253", "192.168.4.254"],
    ),
    "a guest on a bridge that is gone": ([Host(guests=(Guest("vmbr7"),))], ["vmbr0"], ["192.168.4.254"]),
    "bridges with different names": (
        [Host(guests=(Guest(),)), Host(interfaces=(TRUNK, interface("vmbr1", "192.168.4")), guests=(Guest("vmbr1"),))],
        ["vmbr0", "vmbr1"],
        ["192.168.4.253", "192.168.4.254"],
    ),
    "gateway from another host": (
        [Host(interfaces=(interface("vmbr0", "192.168.4", has_gateway=False), interface("vmbr1", "10.1.1"))), Host()],
        ["vmbr0", "vmbr0"],
        ["192.168.4.253", "192.168.4.254"],
    ),
    "gateway from a guest": (
        [
            Host(
                interfaces=(interface("vmbr0", "192.168.4", has_gateway=False),), guests=(Guest(address="192.168.4.9"),)
            )
        ],
        ["vmbr0"],
        ["192.168.4.254"],
    ),
}


@pytest.mark.parametrize(("hosts", "networks", "addresses"), NETWORKS.values(), ids=NETWORKS)
def test_vms_get_the_network_that_the_home_uses_for_guests(hosts, networks, addresses):
    vms = Init(*hosts).play().vms

    assert [vm[2:] for vm in vms] == list(zip(networks, map(at, addresses), strict=True))


@pytest.mark.parametrize(
    ("hosts", "said"),
    [
        (
            [Host(guests=IN_VLAN)],
            "Network: vmbr0.30, 10.0.30.0/24 with gateway 10.0.30.1, used by both of your guests.",
        ),
        ([Host(guests=IN_VLAN)], "pve1 is not in 10.0.30.0/24, so init could not fully check"),
        ([Host(guests=(Guest("vmbr0.25"),))], "DHCP is used on pve1, because no host or guest has a fixed address on"),
        (
            [Host(interfaces=(interface("vmbr0", "192.168.4", has_gateway=False),))],
            "DHCP is used on pve1, because no host or guest has a gateway in 192.168.4.0/24.",
        ),
        ([Host(storages=(Storage("small", 10, "ssd"),))], "small on pve1 has only 10 GiB free, so it may fill up."),
        ([Host(3.9), Host()], "Skipping pve1: a VM needs 2 GiB of memory, and the host and its guests leave 921 MiB."),
        ([Host(64, guests=(Guest(memory_gib=36),))], "This leaves no memory for further guests on pve1."),
        ([Host(unreadable=("host",))], "The size of pve1 cannot be read"),
        ([Host(storages=(Storage("full", 2, "ssd"),)), Host()], "Skipping pve1: no storage for VM disks has 16 GiB"),
        ([Host(3.9)], "pve1 has no room for this: "),
    ],
)
def test_every_guess_is_explained(hosts, said):
    assert said in Init(*hosts).play().text


@pytest.mark.parametrize(
    ("hosts", "rows"),
    [
        ([Host(3.9), Host(16), Host(8)], [("pve2", "server", 8192), ("pve3", "agent", 4096)]),
        ([Host(16), Host(16, guests=(Guest(memory_gib=13),))], [("pve1", "server", 8192)]),
        ([Host(64, guests=(Guest(memory_gib=36),))], [("pve1", "server", 26 * 1024)]),
        ([Host(5), Host(16)], [("pve2", "server", 8192), ("pve1", "agent", 2048)]),
        ([Host(16, storages=(Storage("full", 2, "ssd"),)), Host(16)], [("pve2", "server", 8192)]),
        ([Host(16)] * 4, [*((f"pve{number}", "server", 8192) for number in (1, 2, 3)), ("pve4", "agent", 8192)]),
    ],
)
def test_hosts_with_room_get_a_vm_whose_role_and_memory_are_known(hosts, rows):
    vms = Init(*hosts).review.proposal.vms

    assert [(vm.node.name, vm.role.value, vm.size.memory_mib) for vm in vms] == rows


def test_plain_home_sees_one_table():
    init = Init(Host(), Host(8, storages=(Storage("local-lvm", 100, "nvme"),)), answers=[""]).play()

    assert init.lines[1:-2] == [
        "",
        "A new k3s cluster with 1 server and 1 agent:",
        "",
        "  HOST  ROLE    CORES  MEMORY  DISK                       ADDRESS",
        "  pve1  server  4      16 GiB  200 GiB on local-lvm, SSD  192.168.4.253",
        "  pve2  agent   4      4 GiB   80 GiB on local-lvm, SSD   192.168.4.254",
        "",
        "Network: vmbr0, 192.168.4.0/24 with gateway 192.168.4.1, used by the hosts.",
        "Exclude these addresses from your router's DHCP range.",
        "",
    ]


def test_largest_cluster_with_many_guests_needs_one_probe_for_each_vm():
    init = Init(*[Host(128, guests=(Guest(),) * 30)] * 32).play()

    assert len({vm[3] for vm in init.vms}) == 32
    assert len(init.pve.pings) == 33, "one more is for the virtual IP"


FIRST = {"NODE_1": "pve1", "STORAGE_1": "tank", "CLOUD_IP_CONFIG_1": at("10.0.30.50"), "NETWORK_IFACES_1": "vmbr0.30"}
UNTAGGED = {"NODE_1": "pve1", "STORAGE_1": "tank", "CLOUD_IP_CONFIG_1": at("192.168.4.50")}


@pytest.mark.parametrize(
    ("env", "added", "vm"),
    [
        (FIRST, Host(), ("local-lvm", "vmbr0.30", "10.0.30.51")),
        (FIRST, Host(storages=(SSD, Storage("tank", 900, "ssd"))), ("tank", "vmbr0.30", "10.0.30.51")),
        (FIRST, Host(storages=(SSD, Storage("tank", 900, "hdd"))), ("local-lvm", "vmbr0.30", "10.0.30.51")),
        (FIRST | {"VM_CORES_1": "16", "VM_MEMORY_1": "64G"}, Host(), ("local-lvm", "vmbr0.30", "10.0.30.51")),
        (UNTAGGED, Host(guests=IN_VLAN), ("local-lvm", "vmbr0", "192.168.4.51")),
        (UNTAGGED, Host(interfaces=ROUTER_HOST), ("local-lvm", "vmbr0", "192.168.4.51")),
        (UNTAGGED, Host(interfaces=(TRUNK, interface("vmbr1", "192.168.4"))), ("local-lvm", "vmbr1", "192.168.4.51")),
        (FIRST | {"NETWORK_IFACES_1": "vmbr2"}, Host(), ("local-lvm", "vmbr0", "192.168.4.254")),
        (
            FIRST | {"NETWORK_IFACES_1": "vmbr0.30,vmbr1"},
            Host(interfaces=(LAN, interface("vmbr1"))),
            ("local-lvm", "vmbr0.30,vmbr1", "10.0.30.51"),
        ),
        (FIRST | {"NETWORK_IFACES_1": "vmbr0.30,vmbr1"}, Host(), ("local-lvm", "vmbr0.30", "10.0.30.51")),
    ],
)
def test_added_host_follows_the_file_where_it_can_and_otherwise_the_same_rules(env, added, vm):
    init = Init(Host(), added, env=env).play()

    assert init.vms == [("pve2", *vm[:2], at(vm[2]))]
    assert init.review.proposal.vms[0].size
    assert "1 VM to add:\n\n  HOST  CORES  MEMORY" in init.text


def test_added_host_without_room_gets_no_vm():
    assert Init(Host(), Host(3.9), env=FIRST).vms == []
