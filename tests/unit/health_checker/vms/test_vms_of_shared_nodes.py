"""Which VM belongs to which block when a Proxmox host has several."""

from __future__ import annotations

import pytest

from homelab.health_checker.vms.vm_lookup import may_be_renamed_vm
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
