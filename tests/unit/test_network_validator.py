"""A new VM's bridges and VLANs must exist and be up before anything is written."""

from __future__ import annotations

import pytest

from homelab.model import BridgeState
from homelab.network_validator import find_bridge_problems, resolve_network
from unit.builders import node_config

UP = BridgeState("vmbr0", is_active=True)
LAN = BridgeState("vmbr25gbe", is_active=True)
DOWN = BridgeState("vmbr1", is_active=False)


@pytest.mark.parametrize("wanted", [("vmbr0",), ("vmbr0", "vmbr25gbe"), ("vmbr25gbe", "vmbr25gbe")])
def test_bridges_that_exist_and_are_up_pass(wanted: tuple[str, ...]) -> None:
    assert find_bridge_problems(node_config(bridges=wanted), [UP, LAN, DOWN]) == ()


def test_a_missing_bridge_is_named_with_those_that_exist_and_the_key() -> None:
    (problem,) = find_bridge_problems(node_config(2, bridges=("vmbr0", "vmbr7", "vmbr8")), [LAN, UP])

    assert problem.what == "pve2: bridge vmbr7, vmbr8 is missing"
    assert problem.why == "the host has only vmbr0, vmbr25gbe"
    assert "NETWORK_IFACES_2" in problem.cure


def test_a_node_without_any_bridge_says_so() -> None:
    (problem,) = find_bridge_problems(node_config(), [])

    assert "has no bridges" in problem.why


def test_a_bridge_that_is_down_is_a_problem_with_the_command_that_brings_it_up() -> None:
    (problem,) = find_bridge_problems(node_config(bridges=("vmbr0", "vmbr1")), [UP, DOWN])

    assert problem.what == "pve1: bridge vmbr1 is down"
    assert "ifup vmbr1" in problem.cure


def test_bridges_that_are_missing_and_bridges_that_are_down_are_reported_together() -> None:
    missing, down = find_bridge_problems(node_config(bridges=("vmbr1", "vmbr9")), [UP, DOWN])

    assert (missing.what, down.what) == ("pve1: bridge vmbr9 is missing", "pve1: bridge vmbr1 is down")


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("vmbr0", "vmbr0"),
        ("vmbr0.40", "vmbr0,tag=40"),
        ("vmbr0.50", "vmbr0.50"),
        ("vmbr0.4095", "vmbr0.4095"),
        ("vmbr7.40", "vmbr7.40"),
        ("lab.40", "lab.40"),
    ],
    ids=["bridge", "vlan", "bridge-of-that-name", "no-vlan", "missing", "vnet"],
)
def test_vlan_uses_linux_notation_unless_a_bridge_has_that_name(name: str, meant: str) -> None:
    there = [UP, BridgeState("vmbr0.50", is_active=True), BridgeState("lab", is_active=True, is_vnet=True)]

    assert resolve_network(name, there) == meant


def test_bridge_of_a_vlan_has_to_be_up_too() -> None:
    (problem,) = find_bridge_problems(node_config(bridges=("vmbr0,tag=40", "vmbr1,tag=40")), [UP, DOWN])

    assert problem.what == "pve1: bridge vmbr1 is down"
