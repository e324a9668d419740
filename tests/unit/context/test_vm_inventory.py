"""Finding the VM of a block."""

import pytest

from homelab.context.vm_inventory import VmInventory, find_node_vm
from homelab.errors import NodeFailed
from homelab.model import VmRow
from homelab.model.proxmox import ABANDONED_NAME
from unit.builders import node_config


def test_vmid_of_an_abandoned_vm_is_not_given_to_its_successor():
    inventory = VmInventory((VmRow(107, "pve2", ABANDONED_NAME),))

    with pytest.raises(NodeFailed, match="VMID_1=107 is taken") as refused:
        find_node_vm(node_config(vmid=107), inventory)

    assert refused.value.why == "it belongs to the VM that was given up on pve2"
