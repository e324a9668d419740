"""A node's neighbour table, as Debian's `ip neighbour` and `ping` show it."""

from __future__ import annotations

import json

import pytest

from pvelab.admin import SeedFailed
from pvelab.catalogue import UnknownChoice
from pvelab.guest.guests import Guests
from pvelab.lab import Lab
from pvelab.proxmox.state import World

NAME = "k3s-vm-pve3"


def table(lab: Lab, words: str = "", node: str = "pve3") -> dict[str, str]:
    """The rest of each line by its address."""
    lines = lab.shell(node, f"ip neigh show {words}").splitlines()
    return {line.split()[0]: line.partition(" ")[2].strip() for line in lines}


def mac(lab: Lab, vmid: int) -> str:
    return str(lab.snapshot()["vms"][vmid]["config"]["net0"]).split(",")[0].partition("=")[2].lower()


def address_of(lab: Lab, vmid: int) -> str:
    def look(world: World) -> str:
        assert isinstance(world.guests, Guests)
        return world.guests.machine_in(world.vms[vmid]).address

    return lab.look(look)


def test_table_lists_a_neighbour_only_after_packets_were_exchanged(lab: Lab) -> None:
    lab.reset("healthy")
    address = address_of(lab, 102)
    assert table(lab, node="pve1") == table(lab, node="pve3") == {}

    lab.shell("pve1", f"ping -c 1 -W 1 {address} >/dev/null")

    there = f"dev vmbr0 lladdr {mac(lab, 102)}"
    assert table(lab, node="pve1") == {address: f"{there} REACHABLE"}
    assert table(lab, node="pve3") == {}
    due = lab.look(lambda world: world.clock.now()) + 90
    lab.wait_until(lambda: lab.look(lambda world: world.clock.now() >= due))
    assert table(lab, node="pve1") == {address: f"{there} STALE"}


def test_ping_to_a_link_local_address_puts_it_into_the_table(lab: Lab) -> None:
    lab.reset("unjoined")
    address = json.loads(lab.shell(NAME, "ip -j -6 addr show"))[1]["addr_info"][0]["local"]
    assert lab.shell("pve1", "ip -6 neigh") == ""

    said = lab.shell("pve1", f"ping -c1 -W1 {address}%vmbr0")

    assert said.startswith(f"PING {address}%vmbr0({address}%vmbr0) 56 data bytes\n")
    assert lab.shell("pve1", "ip -6 neigh") == f"{address} dev vmbr0 lladdr {mac(lab, 100)} REACHABLE \n"
    assert "0 received" in lab.shell("pve1", f"ping -c1 -W1 {address}%vmbr1 || true")


def test_table_is_narrowed_by_address(lab: Lab) -> None:
    lab.reset("healthy")
    one, nobody = address_of(lab, 100), lab.network.guest(99)
    assert "0 received, 100% packet loss" in lab.shell("pve3", f"ping -c 2 {nobody} || true")
    lab.shell("pve3", f"ping -c 1 {one}")

    assert table(lab, f"to {one}").keys() == {one}
    assert table(lab).keys() == {one, nobody}
    assert lab.shell("pve3", f"ip neigh show {nobody}") == f"{nobody} dev vmbr0 FAILED \n"


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("ip neigh show nud failed", "only .* is known here"),
        ("ip -o neigh", 'Option "-o" is unknown'),
        ("ping -z 192.0.2.1", "unrecognized option 'z'"),
        ("ping 192.0.2.1", "only -c COUNT, -W SECONDS and one address are known here"),
        ("ping -c 1 k3s-vm-pve3", "Name or service not known"),
        ("ping -c 1 fe80::1%vmbr7", "fe80::1%vmbr7: Name or service not known"),
    ],
)
def test_invalid_arguments_are_refused(lab: Lab, line: str, said: str) -> None:
    with pytest.raises(SeedFailed, match=said):
        lab.shell("pve3", line)


def test_machine_answers_only_while_it_is_on_and_awake_and_stays_in_the_table_after_it_has_gone(lab: Lab) -> None:
    lab.reset("healthy")
    address = address_of(lab, 102)
    assert "1 received, 0% packet loss" in lab.shell("pve3", f"ping -c 1 {address}")

    lab.shell("pve3", "qm suspend 102")
    assert "0 received" in lab.shell("pve3", f"ping -c 1 {address} || true")
    assert table(lab)[address] == "dev vmbr0 FAILED"
    lab.shell("pve3", "qm resume 102")
    lab.shell("pve3", f"ping -c 1 {address}")
    assert table(lab)[address].endswith(" REACHABLE")

    lab.shell("pve3", "qm stop 102")
    due = lab.look(lambda world: world.clock.now()) + 90
    lab.wait_until(lambda: lab.look(lambda world: world.clock.now() >= due))
    assert table(lab)[address].endswith(" STALE")
    assert "0 received" in lab.shell("pve3", f"ping -c 1 {address} || true")


def test_fault_makes_the_nodes_forget_a_machine(lab: Lab) -> None:
    lab.reset("healthy")
    address = address_of(lab, 102)
    lab.shell("pve3", f"ping -c 1 {address}")
    lab.fault("unheard", vm=NAME)
    assert address not in table(lab)
    lab.shell("pve3", f"ping -c 1 {address}")
    assert address in table(lab)


def test_injected_entries_remain_until_a_machine_answers(lab: Lab) -> None:
    lab.reset("healthy")
    theirs, foreign = address_of(lab, 102), lab.network.guest(88)
    lab.fault("neighbour", address=theirs, vm="k3s-vm-pve1")
    lab.fault("neighbour", address=foreign, mac="02:00:00:00:00:01", state="REACHABLE", device="vmbr1", node="pve3")

    assert mac(lab, 100) in table(lab)[theirs]
    lab.shell("pve3", f"ping -c 1 {theirs} && ping -c 1 {foreign}")
    assert mac(lab, 102) in table(lab)[theirs]
    assert table(lab)[foreign] == "dev vmbr1 lladdr 02:00:00:00:00:01 REACHABLE"
    assert foreign not in table(lab, node="pve1")
    lab.clear_faults()
    assert foreign not in table(lab)


def test_entry_in_a_state_that_linux_does_not_know_is_refused(lab: Lab) -> None:
    with pytest.raises(UnknownChoice, match="state=asleep"):
        lab.fault("neighbour", address="192.0.2.1", state="asleep")
