"""Names on the command line, and which node each of them means."""

from __future__ import annotations

import pytest

from homelab.config import with_request
from homelab.errors import ConfigError, Problem
from homelab.model.settings import DroppedNode, Operation, Request, RequestByName, VmRequest
from support.changes import replace
from unit.builders import config, node_config

THREE = replace(
    config(node_config(1), node_config(2, host="192.0.2.2"), node_config(3, vm_name="worker")),
    dropped=(DroppedNode(4, "pve4", ()),),
)


def request(*nodes: str, replaced: tuple[str, ...] = (), forced: tuple[str, ...] = ()) -> Request:
    return with_request(THREE, RequestByName(nodes, replaced, forced)).request


def refused(*nodes: str, replaced: tuple[str, ...] = (), forced: tuple[str, ...] = ()) -> list[Problem]:
    with pytest.raises(ConfigError) as error:
        request(*nodes, replaced=replaced, forced=forced)
    return list(error.value.problems)


def test_default_is_all_nodes_and_no_rebuild() -> None:
    assert request() == Request()
    assert all(request().includes_vm(number) for number in (1, 2, 3))


def test_unattended_flag_is_passed_on() -> None:
    assert with_request(THREE, RequestByName(is_unattended=True)).request == Request(is_unattended=True)


@pytest.mark.parametrize(
    ("name", "number"),
    [("pve1", 1), ("PVE1", 1), ("192.0.2.2", 2), ("pve4", 4), ("worker", 3)],
    ids=["name", "case", "host", "bad", "vm"],
)
def test_node_is_selected_by_name_or_address_even_with_invalid_keys(name: str, number: int) -> None:
    only_this = request(name)

    assert only_this == Request(only_numbers=frozenset({number}))
    assert [one for one in (1, 2, 3, 4) if only_this.includes_vm(one)] == [number]


def test_rebuild_accepts_a_vm_name_and_force_implies_a_rebuild() -> None:
    named = request(replaced=("pve1", "k3s-vm-pve1"), forced=("worker",))

    assert named == Request(vms={1: VmRequest(Operation.REBUILD), 3: VmRequest(Operation.REBUILD, force=True)})


@pytest.mark.parametrize(
    ("by_name", "expected"),
    [
        (RequestByName(undone=("worker",)), VmRequest(Operation.UNDO, allow_data_loss=True)),
        (RequestByName(moved=("worker",)), VmRequest(Operation.ADD_DATA_DISK)),
        (RequestByName(renewed=("worker",)), VmRequest(Operation.REBUILD, is_named_to_renew=True)),
        (RequestByName(forced=("worker",), data_loss=("worker",)), VmRequest(Operation.REBUILD, True, True)),
    ],
)
def test_request_applies_only_to_the_vm_that_it_names(by_name: RequestByName, expected: VmRequest) -> None:
    resolved = with_request(THREE, by_name).request

    assert [resolved.for_vm(number) for number in (3, 1, None)] == [expected, VmRequest(), VmRequest()]


def test_allow_data_loss_names_a_vm_without_requesting_a_rebuild() -> None:
    named = with_request(THREE, RequestByName(data_loss=("worker", "pve1"))).request
    assert named == Request(vms={1: VmRequest(allow_data_loss=True), 3: VmRequest(allow_data_loss=True)})

    with pytest.raises(ConfigError) as error:
        with_request(THREE, RequestByName(("pve1",), data_loss=("worker",)))
    assert error.value.problems[0].what == "--allow-data-loss worker is not among the nodes of this run"


def test_unknown_names_are_reported_together_with_the_valid_ones() -> None:
    node, vm, forced = refused("pve9", "drone", replaced=("pve8",), forced=())[:3]

    assert node == Problem(
        "no VM or host is named pve9",
        "the valid names are pve1, pve2, pve3, pve4, k3s-vm-pve1, k3s-vm-pve2, worker",
        "Use one of these names.",
    )
    assert vm.what == "no VM or host is named drone"
    assert forced.what == "no VM or host is named pve8"
    assert forced.why.endswith("k3s-vm-pve1, k3s-vm-pve2, worker")


def test_rebuild_on_an_unselected_node_is_refused() -> None:
    (problem,) = refused("pve1", "pve2", replaced=("k3s-vm-pve1",), forced=("pve3",))

    assert problem.what == "--force-replace pve3 is not among the nodes of this run"
    assert problem.why == "the command is limited to pve1, pve2"
    assert problem.cure == "Name that VM too, or remove --force-replace pve3."


@pytest.mark.parametrize(
    ("typed", "cure"),
    [
        ("pv2", "Did you mean pve2?"),
        ("K3S-pve1", "Did you mean k3s-vm-pve1?"),
        ("wroker", "Did you mean worker?"),
        ("k3s-vm-pve7", "Use one of these names."),
        ("pve", "Use one of these names."),
    ],
)
def test_mistyped_name_gets_a_suggestion_but_never_another_machine(typed, cure):
    assert [problem.cure for problem in refused(typed)] == [cure]
