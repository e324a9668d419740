"""Which VMs a run reads again between the repairs of others."""

import pytest

from homelab.context.vm_inventory import VmInventory
from homelab.health_checker.checker.unchanged_agents import find_unchanged_agents
from homelab.model import TAG_AGENT, TAG_KEEP, Facts, K3sFacts, Verdict, VmRow
from homelab.model.settings import Request
from unit.builders import agent_node, k3s_cluster, k3s_node, node_facts, vm

NAME = "k3s-vm-pve1"
VM = vm({"tags": TAG_AGENT})
ROW = VmRow(VM.vmid, VM.node, NAME, is_running=True, tags=VM.config.tags)
HEALTHY = node_facts(Verdict.HEALTHY, VM)
HUNG = node_facts(Verdict.JOINING, VM, is_hung=True)
READY = k3s_cluster(agent_node(NAME))
LOST = k3s_cluster(agent_node(NAME, is_ready=False))
ANOTHER_VM = Request(only_numbers=frozenset({2}))

SITUATIONS = {
    "still healthy": (HEALTHY, ROW, READY, True),
    "still hung": (HUNG, ROW, LOST, True),
    "has come back": (HUNG, ROW, READY, False),
    "has gone down": (HEALTHY, ROW, LOST, False),
    "was booting": (node_facts(Verdict.JOINING, VM), ROW, LOST, False),
    "was not found": (node_facts(Verdict.ABSENT), ROW, LOST, False),
    "k3s is down": (HUNG, ROW, K3sFacts(is_wanted=True), False),
    "is a server": (HUNG, ROW, k3s_cluster(k3s_node(NAME, is_ready=False)), False),
    "was tagged": (HUNG, ROW._replace(tags=ROW.tags | {TAG_KEEP}), LOST, False),
    "was locked": (HUNG, ROW._replace(lock="backup"), LOST, False),
    "was stopped": (HUNG, ROW._replace(is_running=False), LOST, False),
    "was migrated": (HUNG, ROW._replace(node="pve2"), LOST, False),
    "was renamed": (HUNG, ROW._replace(name="other"), LOST, False),
    "is not listed": (HUNG, ROW._replace(vmid=999), LOST, False),
}


@pytest.mark.parametrize(("earlier", "row", "cluster", "is_kept"), SITUATIONS.values(), ids=SITUATIONS)
def test_agent_is_read_again_if_proxmox_or_k3s_shows_a_change(earlier, row, cluster, is_kept):
    unchanged = find_unchanged_agents(Facts((earlier,), READY), ANOTHER_VM, VmInventory((row,)), cluster)

    assert unchanged == ({1: earlier} if is_kept else {})


def test_vm_under_repair_is_always_read_again():
    request = Request(only_numbers=frozenset({1}))

    assert find_unchanged_agents(Facts((HUNG,), LOST), request, VmInventory((ROW,)), LOST) == {}
