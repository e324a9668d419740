"""How `init` divides a Proxmox host among several VMs."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from homelab.cli.commands.init.env_text import EnvSetting
from homelab.cli.commands.init.hosts import DiscoveredNode
from homelab.cli.commands.init.node_keys import ExistingNodes, node_block
from homelab.cli.commands.init.vm_layout import compute_memory_share, count_earlier_vms, divide_node, rename_vms
from homelab.errors import CannotBegin
from homelab.model import GIB, VmRow
from support.changes import replace
from unit.builders import HOST, STORAGE, config, node_config

NODE = DiscoveredNode("pve1", "10.0.0.1", "10.0.0.1", STORAGE, (), (STORAGE,))


def proxmox_with(*vm_names: str) -> Any:
    """Return a node with 30 GiB of free memory and these running VMs of 4 GiB."""
    rows = [VmRow(100 + n, "pve1", name, memory_bytes=4 * GIB, is_running=True) for n, name in enumerate(vm_names)]
    return SimpleNamespace(cluster_vms=lambda: rows, host=lambda _: HOST)


@pytest.mark.parametrize(("available_mib", "share_mib"), [(28_672, 7424), (6144, 2048), (6143, 0)])
def test_memory_is_divided_with_a_margin_but_never_below_the_minimum(available_mib: int, share_mib: int) -> None:
    assert compute_memory_share(available_mib, 3) == share_mib


def test_later_blocks_have_a_name_and_a_size_but_no_settings_of_the_node() -> None:
    others = ExistingNodes(config(node_config(disk_bytes=200 * GIB)))
    vms = divide_node(proxmox_with(), NODE, 3, 2048)

    first, _, third = ({key: value for key, value, _ in node_block(n, vm, others)} for n, vm in enumerate(vms, start=1))

    assert set(first) == {"NODE_1", "NODE_HOST_1", "STORAGE_1", "VM_MEMORY_1", "VM_DISK_SIZE_1"}
    assert third == {"NODE_3": "pve1", "VM_NAME_3": "k3s-vm-pve1-3", "VM_MEMORY_3": "7424M", "VM_DISK_SIZE_3": "80G"}


def test_added_vms_skip_names_in_use_and_leave_memory_for_vms_that_are_not_created_yet() -> None:
    configured = [node_config(1), node_config(2, name="pve1", vm_name="k3s-vm-pve1-2", memory_mib=18 * 1024)]

    (added,) = divide_node(proxmox_with("k3s-vm-pve1"), NODE, 3, 2048, configured)

    assert (added.vm_name, added.memory_mib, added.is_first_vm) == ("k3s-vm-pve1-3", 6400, False)


def test_vms_that_exist_are_counted_and_keep_their_memory() -> None:
    pve = proxmox_with("k3s-vm-pve1", "k3s-vm-pve1-2")

    assert count_earlier_vms(pve, NODE) == 2
    assert [vm.memory_mib for vm in divide_node(pve, NODE, 2, 2048)] == [0, 0]


def test_more_vms_than_fit_into_memory_are_refused() -> None:
    with pytest.raises(CannotBegin, match="cannot add 15 VMs"):
        divide_node(proxmox_with(), NODE, 15, 2048)


def test_only_vm_names_get_the_unique_prefix() -> None:
    block = [EnvSetting("NODE_2", "k3s-vm-pve"), EnvSetting("VM_NAME_2", "k3s-vm-pve-2")]

    (renamed,) = rename_vms([block], "k3s-vm-pve", "k3s-vm-pve-11")

    assert [setting.value for setting in renamed] == ["k3s-vm-pve", "k3s-vm-pve-11-2"]


def test_added_vm_states_the_storage_that_the_owner_has_chosen_instead_of_inheriting_one() -> None:
    first = node_config(1)
    (added,) = divide_node(proxmox_with("k3s-vm-pve1"), NODE, 2, 2048, [first])
    added = replace(added, chosen_storage=replace(STORAGE, name="tank"))

    block = node_block(2, added, ExistingNodes(config(first)))

    assert {key: value for key, value, _ in block}["STORAGE_2"] == "tank"
