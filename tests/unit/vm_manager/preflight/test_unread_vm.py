"""`doctor` checks each block as if its VM were new, even if that VM cannot be read."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.queries import ProxmoxQueries
from homelab.errors import NodeFailed
from homelab.model import Action, Verdict
from homelab.vm_manager.preflight.addresses import check_address
from unit.builders import agent_node, k3s_cluster, node_config, node_facts, node_plan


def test_address_is_taken_only_if_the_vm_is_known_to_be_absent():
    block = node_config(ip_config="ip=192.0.2.21/24,gw=192.0.2.1")
    cluster = k3s_cluster(agent_node(block.vm_name, addresses=("192.0.2.21",)))

    def check(verdict):
        check_address(Mock(ProxmoxQueries), node_plan(Action.CREATE, node_facts(verdict, config=block)), cluster, 22)

    check(Verdict.UNKNOWN)
    with pytest.raises(NodeFailed, match="already in use"):
        check(Verdict.ABSENT)
