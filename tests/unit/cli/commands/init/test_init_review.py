"""The owner changes what `init` proposes. A wrong answer gets its reason and another try."""

from unittest.mock import Mock

import pytest

from homelab.cli.commands.init import vm_addresses
from homelab.cli.commands.init.add_nodes import find_new_hosts
from homelab.cli.commands.init.env_text import render_env
from homelab.cli.commands.init.prompts import Declined
from homelab.config.writer import read_existing_settings
from unit.cli.commands.init.homes import Guest, Host, Init, Storage, interface

HOST = Host(storages=(Storage("local-lvm", 340, "ssd"), Storage("media", 150, "hdd"), Storage("full", 9, "ssd")))
IN_VLAN = Host(guests=(Guest("vmbr0.30", "10.0.30.5"),))


@pytest.mark.parametrize(
    ("answers", "values"),
    [
        (["memory", "8G"], {"VM_MEMORY_1": "8G"}),
        (["RAM", "7.5 GiB"], {"VM_MEMORY_1": "7680M"}),
        (["mem", ""], {"VM_MEMORY_1": None}),
        (["cores", "6"], {"VM_CORES_1": "6"}),
        (["storage", "MEDIA", ""], {"STORAGE_1": "media", "VM_DISK_SIZE_1": "120G"}),
        (["disk", "2", "100 GB"], {"STORAGE_1": "media", "VM_DISK_SIZE_1": "100G"}),
        (["vms", "2"], {"VM_NAME_2": "k3s-vm-pve1-2", "VM_MEMORY_2": "11776M"}),
        (["memory", "8", "disk", "", "50", "vms", "2"], {"VM_MEMORY_2": "8G", "VM_DISK_SIZE_2": "50G"}),
        (["vms", "2", "memory", "4G"], {"VM_MEMORY_1": "4G", "VM_MEMORY_2": "4G"}),
        (["addresses", "192.168.4.50"], {"CLOUD_IP_CONFIG_1": "ip=192.168.4.50/24,gw=192.168.4.1"}),
        (["addresses", "192.168.4.50/24"], {"CLOUD_IP_CONFIG_1": "ip=192.168.4.50/24,gw=192.168.4.1"}),
        (["addresses", "192.168.4.50/22", ""], {"CLOUD_IP_CONFIG_1": "ip=192.168.4.50/22,gw=192.168.4.1"}),
        (['"address"', "DHCP"], {"CLOUD_IP_CONFIG_1": None}),
        (["network", "vmbr0"], {"NETWORK_IFACES_1": None, "CLOUD_IP_CONFIG_1": "ip=192.168.4.254/24,gw=192.168.4.1"}),
        (
            ["vlan", "vmbr0.40", "10.0.40.9/24", "10.0.40.254"],
            {"NETWORK_IFACES_1": "vmbr0.40", "CLOUD_IP_CONFIG_1": "ip=10.0.40.9/24,gw=10.0.40.254"},
        ),
        (
            ["vlan", "vmbr0.40", "10.0.40.9/24", "", "addresses", "10.0.40.20"],
            {"CLOUD_IP_CONFIG_1": "ip=10.0.40.20/24,gw=10.0.40.1"},
        ),
        (
            ["vlan", "vmbr0.40", "10.0.40.9/24", "", "network", "1"],
            {"NETWORK_IFACES_1": None, "CLOUD_IP_CONFIG_1": "ip=192.168.4.254/24,gw=192.168.4.1"},
        ),
    ],
)
def test_answers_become_settings(answers, values):
    init = Init(HOST, answers=[*answers, "yes"]).play()

    assert {key: init.values.get(key) for key in values} == values
    assert "Invalid" not in init.text


@pytest.mark.parametrize(
    ("before", "wrong", "why", "after"),
    [
        ([], "colour", "it is not one of these words", []),
        (["vms"], "0", "no VM would be left", [""]),
        (["vms"], "20", "each VM needs 2 GiB of memory", [""]),
        (["vms"], "two", "it is not a whole number", [""]),
        (["cores"], "9", "it is not between 1 and 8", [""]),
        (["memory"], "1", "Enter a size such as 8G", [""]),
        (["memory"], "30G", "only 29 GiB are available", [""]),
        (["storage"], "tank", "Enter one of local-lvm, media, full", ["", ""]),
        (["storage"], "full", "it has less than 32 GiB free", ["", ""]),
        (["storage", ""], "1T", "local-lvm has only 340 GiB free", [""]),
        (["storage", ""], "8G", "Ubuntu and k3s need 16 GiB", [""]),
        (["storage", ""], "100000", "it has no unit", [""]),
        (["network"], "vmbr9", "no host has that bridge", [""]),
        (["network"], "vmbr0.5000", "no host has that bridge", [""]),
        (["network"], "vmbr0,tag=40", "no host has that bridge", [""]),
        (["network"], "7", "no host has that bridge", [""]),
        (["addresses"], "10.0.0.5", "Enter an address in 192.168.4.0/24", [""]),
        (["addresses"], "192.168.4.255", "it is not an address in the network", [""]),
        (["addresses"], "192.168.4.9/32", "it is not an address in the network", [""]),
        (["addresses"], "fd00::5/64", "it is not an address in the network", [""]),
        (["addresses"], "192.168.4.1", "your router", [""]),
        (["addresses"], "192.168.4.11", "a Proxmox host", [""]),
    ],
)
def test_wrong_answer_gets_the_reason_and_changes_nothing(before, wrong, why, after):
    init = Init(HOST, answers=[*before, wrong, *after, ""]).play()

    assert init.text.count("Invalid answer") == 1
    assert why in init.text
    assert init.values == Init(HOST).values


def test_gateway_must_be_in_the_subnet():
    init = Init(HOST, answers=["addresses", "10.0.40.9/24", "10.0.41.1", "10.0.40.1", ""]).play()

    assert "it is not an address in 10.0.40.0/24" in init.text
    assert init.values["CLOUD_IP_CONFIG_1"] == "ip=10.0.40.9/24,gw=10.0.40.1"


def test_vms_of_one_host_must_fit_together():
    init = Init(HOST, vm_count=2, answers=["memory", "20G", "", ""]).play()

    assert "40 GiB are needed for k3s-vm-pve1, k3s-vm-pve1-2" in init.text


@pytest.mark.parametrize("answer", ["n", "No"])
def test_no_writes_nothing(answer):
    with pytest.raises(Declined):
        Init(HOST, answers=[answer]).play()


@pytest.mark.parametrize(("answer", "network"), [("", "vmbr0.30"), ("2", "vmbr0"), ("vmbr0", "vmbr0")])
def test_network_is_asked_about_first_if_there_is_a_choice(answer, network):
    init = Init(IN_VLAN, answers=[answer, ""]).play()

    assert init.lines[2:4] == [
        "  1  vmbr0.30  10.0.30.0/24    used by your guest",
        "  2  vmbr0     192.168.4.0/24  used by the host",
    ]
    assert init.vms[0][2] == network


def test_host_that_lacks_the_chosen_bridge_keeps_its_own_network():
    first = Host(interfaces=(interface("vmbr0", "192.168.4"), interface("vmbr1")), guests=(Guest("vmbr1", "10.9.9.5"),))

    init = Init(first, Host(), answers=["2", ""]).play()

    assert [vm[2] for vm in init.vms] == ["vmbr1", "vmbr0"]
    assert "Network on pve2: vmbr0, 192.168.4.0/24 with gateway 192.168.4.1, because there is no vmbr1." in init.text


def test_address_of_another_network_is_refused():
    init = Init(IN_VLAN, answers=["2", "addresses", "10.0.30.77/24", "", ""]).play()

    assert "it is on vmbr0.30" in init.text
    assert init.vms[0][2:] == ("vmbr0", "ip=192.168.4.254/24,gw=192.168.4.1")


def test_host_whose_size_is_unknown_cannot_be_divided():
    init = Init(Host(unreadable=("host",)), answers=["vms", "2", "", ""]).play()

    assert "Invalid answer: Permission check failed" in init.text


def test_added_vm_gets_another_address_in_the_network_that_only_the_file_knows():
    address = "ip=10.0.30.{}/24,gw=10.0.30.254"
    env = {"NODE_1": "pve1", "STORAGE_1": "a1", "NETWORK_IFACES_1": "vmbr0.30", "CLOUD_IP_CONFIG_1": address.format(9)}
    init = Init(Host(), Host(), env=env, answers=["10.0.30.77"])

    init.review.ask_addresses()

    assert init.vms[0][2:] == ("vmbr0.30", address.format(77))


def test_address_is_asked_for_if_no_guest_shows_the_subnet():
    init = Init(Host(guests=(Guest("vmbr0.25"),)), Host(), answers=["", "10.0.25.200/24", "", ""]).play()

    assert [vm[2:] for vm in init.vms] == [("vmbr0.25", f"ip=10.0.25.{last}/24,gw=10.0.25.1") for last in (200, 201)]


def test_hosts_can_be_left_out_and_a_skipped_one_can_use_memory_that_its_guests_do_not():
    crowded = Host(16, guests=(Guest(memory_gib=13),))

    init = Init(Host(), crowded, answers=["vms", "", "1", "memory", "", "4G", "vms", "0", "", ""]).play()

    assert (init.values["NODE_1"], init.values["VM_MEMORY_1"], len(init.vms)) == ("pve2", "4G", 1)
    assert "pve2 will run out of memory if the other guests use all of theirs." in init.text


def test_host_that_was_left_out_is_not_proposed_by_the_next_init(tmp_path):
    init = Init(Host(), Host(), answers=["vms", "", "0", ""]).play()
    file = tmp_path / ".env"
    file.write_text(render_env(init.review.proposal.blocks, "2026-01-01"))

    new = find_new_hosts(
        init.review.proposer.discovery.first_host.members, {"pve1"}, read_existing_settings(file).commented_out
    )

    assert (new.members, new.commented_out) == ((), {"pve2": "NODE_2"})


def test_added_host_can_differ_from_the_others():
    env = {"NODE_1": "pve1", "STORAGE_1": "local-lvm", "MEMORY_RATIO_1": "0.8", "NETWORK_IFACES_1": "vmbr0"}
    init = Init(Host(), HOST, env=env, answers=["memory", "6G", "addresses", "192.168.4.60", ""])

    while init.review.ask_what_to_change("add this", {}):
        pass

    assert init.values == {
        "NODE_2": "pve2",
        "STORAGE_2": "local-lvm",
        "VM_MEMORY_2": "6G",
        "CLOUD_IP_CONFIG_2": "ip=192.168.4.60/24,gw=192.168.4.1",
        "NETWORK_IFACES_2": "vmbr0",
    }


def test_only_the_disk_size_is_asked_for_if_the_host_has_one_storage():
    init = Init(Host(), answers=["storage", "60G", ""]).play()

    assert init.values["VM_DISK_SIZE_1"] == "60G"
    assert "Storage for" not in init.text


def test_first_address_must_leave_room_for_the_other_vms():
    init = Init(Host(), Host(), answers=["addresses", "192.168.4.254", "192.168.4.253", ""]).play()

    assert "there are not enough free addresses after 192.168.4.254" in init.text
    assert [vm[3] for vm in init.vms] == [f"ip=192.168.4.{last}/24,gw=192.168.4.1" for last in (253, 254)]


@pytest.mark.parametrize(
    "other",
    [None, "ip=192.168.4.9/24,gw=192.168.4.1", "ip=10.0.0.9/24,gw=10.0.0.1"],
    ids=["first-vm", "added-vm", "added-in-another-network"],
)
def test_vm_uses_dhcp_if_every_address_is_taken(monkeypatch, other):
    monkeypatch.setattr(vm_addresses, "find_address_holder", Mock(return_value="another machine"))
    env = other and {"NODE_1": "pve1", "STORAGE_1": "local-lvm", "CLOUD_IP_CONFIG_1": other}
    init = Init(Host(), Host(), env=env)

    init.review.show()

    assert {vm[3] for vm in init.vms} == {"ip=dhcp"}
    assert "no free address was found in 192.168.4.0/24" in init.text


def test_added_vm_does_not_copy_a_size_that_its_host_lacks():
    env = {
        "NODE_1": "pve1",
        "STORAGE_1": "local-lvm",
        "VM_CORES_1": "16",
        "VM_MEMORY_1": "64G",
        "VM_DISK_SIZE_1": "50G",
    }

    values = Init(Host(128), Host(32), env=env).values

    assert [values.get(f"{key}_2") for key in ("VM_CORES", "VM_MEMORY", "VM_DISK_SIZE")] == [None, None, "50G"]


def test_vm_of_a_standalone_host_with_a_common_name_gets_a_unique_name_when_it_joins_a_cluster(monkeypatch):
    monkeypatch.setattr("homelab.cli.commands.init.vm_layout.COMMON_NODE_NAMES", ("pve1",))
    init = Init(Host())

    init.review.change(init.review.choices._replace(servers="192.168.4.5"))

    assert init.values["VM_NAME_1"] == "k3s-vm-pve1-11"
