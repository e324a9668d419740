"""Which VM belongs to which block when a Proxmox host has several."""

from __future__ import annotations

import pytest

from homelab.health_checker.vms.vm_lookup import may_be_renamed_vm, wrong_name_problem
from homelab.model import PreservedSettings, Verdict
from homelab.operations.destroy.plan import disabled_node_guards
from unit.builders import OTHER_UUID, UUID, k3s_cluster, k3s_node, node_config, node_facts, past, vm


@pytest.mark.parametrize(
    ("shares_node", "uuid_in_k3s", "replaced_uuid", "expected"),
    [
        (False, OTHER_UUID, "", True),
        (True, OTHER_UUID, "", False),
        (True, UUID, "", True),
        (True, OTHER_UUID, UUID, True),
        (False, UUID, OTHER_UUID, False),
    ],
)
def test_unlisted_vm_on_a_shared_node_is_a_renamed_one_only_with_evidence(
    shares_node: bool, uuid_in_k3s: str, replaced_uuid: str, expected: bool
) -> None:
    history = past(replacing=PreservedSettings(107, replaced_uuid) if replaced_uuid else None)
    absent = node_facts(Verdict.ABSENT, config=node_config(shares_node=shares_node), past=history)
    k3s = k3s_cluster(k3s_node("k3s-vm-pve1", system_uuid=uuid_in_k3s))

    assert may_be_renamed_vm(absent, vm({"name": "unlisted"}), k3s) is expected


@pytest.mark.parametrize(("name", "is_guarded"), [("disabled", True), ("k3s-vm-pve1", False), ("unlisted", False)])
def test_disabled_block_protects_only_its_own_vm_from_destroy(name: str, is_guarded: bool) -> None:
    blocks = [node_config(1), node_config(2, name="pve1", vm_name="disabled", is_enabled=False)]

    assert any(disabled_node_guards(vm({"name": name}), blocks)) is is_guarded


STATIC = "ip=192.0.2.9/24,gw=192.0.2.1"


@pytest.mark.parametrize(
    ("ip_config", "name", "addresses", "values", "expected"),
    [
        pytest.param(STATIC, "own", ("192.0.2.5",), {}, False, id="another-address"),
        pytest.param(STATIC, "own", ("192.0.2.9",), {}, True, id="address-of-the-block"),
        pytest.param(STATIC, "own", ("100.64.0.5",), {"ipconfig0": STATIC}, True, id="node-uses-a-vpn"),
        pytest.param(STATIC, "own", (), {}, True, id="unknown-address"),
        pytest.param("ip=dhcp", "own", ("192.0.2.5",), {}, True, id="block-without-an-address"),
        pytest.param(STATIC, "k3s-vm-pve1", ("192.0.2.5",), {}, True, id="renamed-in-proxmox"),
        pytest.param(STATIC, "own", ("192.0.2.5",), {"tags": "homelab"}, True, id="made-by-homelab"),
    ],
)
def test_owners_node_is_taken_for_the_missing_vm_unless_name_and_address_differ(
    ip_config: str, name: str, addresses: tuple[str, ...], values: dict[str, str], expected: bool
) -> None:
    absent = node_facts(Verdict.ABSENT, config=node_config(ip_config=ip_config))
    k3s = k3s_cluster(k3s_node(name, system_uuid=UUID, addresses=addresses))

    assert may_be_renamed_vm(absent, vm({"name": "own", "tags": "", **values}), k3s) is expected


def test_first_cure_does_not_expose_the_owners_node_to_rebuilds() -> None:
    k3s = k3s_cluster(k3s_node("own", system_uuid=UUID))

    first, second = wrong_name_problem(node_config(), vm({"name": "own", "tags": ""}), k3s).cure.splitlines()

    assert "set VMID_1" in first
    assert "set VM_NAME_1=own. Also set VM_ADOPTED_1=1" in second
