"""Who has an address, judging by a ping and the neighbour table of a Proxmox host."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.errors import ChangedIdentity, NodeFailed, Unreachable
from homelab.model import Action, VmRow
from homelab.vm_manager.preflight.addresses import (
    GuestNetwork,
    check_address_discovery,
    find_address_holder,
    read_guest_networks,
)
from support.changes import replace
from support.fake_shell import FakeShell, done
from unit.builders import CONFIG, STOPPED, node_plan, vm

ADDRESS = "192.168.4.80"
OWN_MAC = "BC:24:11:89:C8:02"
OTHER_MAC = "02:00:00:00:00:07"


def proxmox_that_sees(mac: str, *, answers_ping: bool) -> Any:
    def run(command: Sequence[str], **_: object) -> CommandResult:
        if command[0] == "ping":
            return CommandResult(0 if answers_ping else 1, "", "")
        return CommandResult(0, f"{ADDRESS} dev vmbr0 lladdr {mac.lower()} REACHABLE \n", "")

    return SimpleNamespace(root=lambda _: SimpleNamespace(run=run))


@pytest.mark.parametrize(
    ("is_running", "mac", "answers_ping", "is_taken"),
    [
        pytest.param(False, OWN_MAC, False, False, id="entry that the VM left when it stopped"),
        pytest.param(False, OWN_MAC, True, True, id="copy of the VM on another host"),
        pytest.param(False, OTHER_MAC, False, True, id="machine that ignores pings"),
        pytest.param(True, OWN_MAC, True, False, id="the running VM"),
    ],
)
def test_address_is_taken_only_if_another_machine_answers(
    is_running: bool, mac: str, answers_ping: bool, is_taken: bool
) -> None:
    own = vm({"net0": f"virtio={OWN_MAC},bridge=vmbr0"}, **({} if is_running else STOPPED))

    holder = find_address_holder(ADDRESS, proxmox_that_sees(mac, answers_ping=answers_ping), "pve1", 22, [], own)

    assert holder == (f"another machine on the network ({mac})" if is_taken else "")


def test_machine_behind_a_router_is_found_by_the_ping_alone() -> None:
    pve = Mock(**{"root.return_value": FakeShell(lambda *_: done())})

    assert find_address_holder(ADDRESS, pve, "pve1", 22, []) == "another machine on the network"


def test_guest_whose_agent_does_not_answer_is_not_blamed_for_the_address() -> None:
    pve = proxmox_that_sees(OTHER_MAC, answers_ping=True)
    pve.agent_interfaces = Mock(side_effect=Unreachable("no agent"))
    nas = GuestNetwork(VmRow(200, "pve1", "nas", is_running=True), {})

    assert find_address_holder(ADDRESS, pve, "pve1", 22, [nas]) == f"another machine on the network ({OTHER_MAC})"


def test_guest_that_cannot_be_read_does_not_hide_the_addresses_of_the_others() -> None:
    def read_settings(row: VmRow) -> dict[str, str]:
        if row.node == "pve2":
            raise Unreachable("pve2", "no route")
        return {"ipconfig0": f"ip={ADDRESS}/24"}

    rows = [VmRow(200, "pve2", "router"), VmRow(201, "pve1", "nas")]
    pve = Mock(cluster_vms=lambda: rows, network_settings=read_settings)

    assert find_address_holder(ADDRESS, pve, "pve1", 22, read_guest_networks(pve)) == "VM nas (vmid=201) on pve1"


def test_static_address_is_not_suggested_as_the_cure_for_a_changed_host_key() -> None:
    image = replace(CONFIG.image, url="https://images.example/noble-server-cloudimg-amd64.img")
    pve = Mock(**{"jump_host.side_effect": [ChangedIdentity("SSH to pve1"), Unreachable("SSH to pve1")]})

    check_address_discovery(pve, node_plan(Action.CREATE), image)
    with pytest.raises(NodeFailed, match="unable to find a new VM"):
        check_address_discovery(pve, node_plan(Action.CREATE), image)


@pytest.mark.parametrize(
    ("is_running", "own_address", "is_taken"),
    [(False, ADDRESS, False), (True, ADDRESS, True), (False, "10.0.0.1", True)],
)
def test_guest_that_is_off_does_not_take_an_address_from_the_vm_that_has_it(
    is_running: bool, own_address: str, is_taken: bool
) -> None:
    own = vm({"net0": f"virtio={OWN_MAC},bridge=vmbr0", "ipconfig0": f"ip={own_address}/24"}, **STOPPED)
    copy = GuestNetwork(VmRow(900, "pve1", "copy", is_running=is_running), {"ipconfig0": f"ip={ADDRESS}/24"})

    holder = find_address_holder(ADDRESS, proxmox_that_sees(OWN_MAC, answers_ping=False), "pve1", 22, [copy], own)

    assert holder == (str(copy) if is_taken else "")
