"""Which step gives a VM a new address."""

from unittest.mock import Mock

import pytest

from homelab.changes.address import Address, choose_step, compare, list_manual_moves
from homelab.errors import Problem
from homelab.model import Action, K3sFacts, Plan, Verdict
from homelab.model.change import Impact
from homelab.planning.advice.new_address import Move
from unit.builders import agent_node, k3s_cluster, k3s_node, node_config, node_facts, node_plan, servers, vm
from unit.contexts import context

NAME = "k3s-vm-pve1"
NEW = "ip=192.0.2.6/24,gw=192.0.2.1"
AGENT = k3s_cluster(agent_node(NAME))
ONLY_SERVER = K3sFacts(is_wanted=True, nodes=(k3s_node(NAME),))


def choose(k3s, ip_config=NEW, known="192.0.2.5", **values):
    block = node_config(ip_config=ip_config)
    found = vm({"ipconfig0": "ip=192.0.2.5/24,gw=192.0.2.1", **values})
    (change,) = compare(block, found.config)
    return choose_step(change, block, found, k3s, [known])


@pytest.mark.parametrize(
    ("k3s", "arguments", "impact"),
    [
        (AGENT, {}, Impact.VM_RESTART),
        (AGENT, {"ip_config": "ip=dhcp"}, Impact.REBUILD),
        (AGENT, {"cicustom": "network=local:snippets/net.yaml"}, Impact.REBUILD),
        (k3s_cluster(), {}, Impact.REBUILD),
        (ONLY_SERVER, {}, Impact.REBUILD),
        (ONLY_SERVER, {"ipconfig0": "ip=dhcp", "known": "192.0.2.6"}, Impact.VM_RESTART),
    ],
)
def test_restart_applies_only_an_address_that_k3s_accepts(k3s, arguments, impact):
    assert choose(k3s, **arguments).impact is impact


@pytest.mark.parametrize(
    ("k3s", "advised", "omitted"),
    [
        (ONLY_SERVER, "--cluster-reset", "main rebuild "),
        (ONLY_SERVER, " schedule --off\n2. Back up", "main rebuild "),
        (ONLY_SERVER._replace(nodes=(k3s_node(NAME, is_etcd=False),)), "qm set 107", "--cluster-reset"),
        (k3s_cluster(k3s_node(NAME), *servers(1)), "make another node a server", "To apply this now"),
        (k3s_cluster(k3s_node(NAME), *servers(2)), "To apply this now", "--cluster-reset"),
        (k3s_cluster(k3s_node(NAME), *servers(2, is_ready=False)), "back to Ready", "main rebuild "),
    ],
)
def test_advice_for_a_server_fits_its_cluster(k3s, advised, omitted):
    cure = choose(k3s).cure

    assert advised in cure
    assert omitted not in cure


def test_server_under_dhcp_is_warned_that_it_needs_the_same_address_in_another_network():
    block = node_config(bridges=("vmbr1",), stated=(("NETWORK_IFACES", "vmbr1"),))
    found = vm({"ipconfig0": "ip=dhcp"})
    (change,) = compare(block, found.config)

    cure = choose_step(change, block, found, ONLY_SERVER, ["192.0.2.5"]).cure

    assert cure.startswith("A k3s server needs the same address from DHCP afterwards.")
    assert cure.endswith(f" rebuild {NAME}")


def move(number, subnet="198.51.100"):
    name = f"vm{number}"
    block = node_config(vm_name=name, ip_config=f"ip={subnet}.2{number}/24,gw={subnet}.1")
    values = {"name": name, "smbios1": f"uuid={name}", "ipconfig0": f"ip=192.0.2.1{number}/24,gw=192.0.2.1"}
    return Move(block, vm(values, vmid=100 + number))


def silent(*server_uuids):
    return K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"), known_servers=server_uuids)


def pair(make_second, *, is_ready):
    nodes = (k3s_node("vm1", system_uuid="vm1"), make_second("vm2", system_uuid="vm2", is_ready=is_ready))
    return K3sFacts(is_wanted=True, nodes=nodes)


@pytest.mark.parametrize(
    ("moves", "k3s", "edits"),
    [
        ([move(1), move(2)], silent("vm1"), {"vm1": 2, "vm2": 0}),
        ([move(1), move(2)], silent("vm1", "vm2"), {"vm1": 2, "vm2": 0}),
        ([move(1), move(2)], silent("vm1", "vm2", "vm3"), {}),
        ([move(1), move(2)], silent(), {}),
        ([move(1), move(2)], pair(k3s_node, is_ready=False), {}),
        ([move(1), move(2)], pair(agent_node, is_ready=True), {"vm1": 2}),
        ([move(2)], pair(agent_node, is_ready=False), {"vm2": 1}),
        ([move(2)], pair(agent_node, is_ready=True), {}),
        ([move(2, "192.0.2")], pair(agent_node, is_ready=False), {}),
    ],
)
def test_owner_gets_steps_only_for_the_moves_that_no_run_can_make(moves, k3s, edits):
    assert {name: steps.count("qm set") for name, steps in list_manual_moves(moves, k3s).items()} == edits


@pytest.mark.parametrize("ip_config", [NEW, "ip=dhcp"])
@pytest.mark.parametrize(("action", "has_steps"), [(Action.KEEP, True), (Action.REPLACE, False)])
def test_only_server_gets_the_manual_steps_unless_the_run_rebuilds_it(ip_config, action, has_steps):
    block = node_config(ip_config=ip_config, stated=(("CLOUD_IP_CONFIG", ip_config),))
    found = vm({"ipconfig0": "ip=192.0.2.5/24,gw=192.0.2.1", "tags": "homelab"})
    plan = Plan((node_plan(action, node_facts(Verdict.HEALTHY, found, config=block)),), silent(found.config.uuid))
    pve = Mock(["vm_config"], **{"vm_config.return_value": found.config})
    k3s = Mock(["addresses"], **{"addresses.last_known.return_value": ["192.0.2.5"]})

    ((_, change),) = Address(context(pve), k3s).find(plan)

    assert ("qm set" in change.cure) is has_steps


@pytest.mark.parametrize(("action", "edits"), [(Action.KEEP, 2), (Action.REPLACE, 1)])
def test_steps_for_the_only_server_leave_out_an_agent_that_the_run_rebuilds(action, edits):
    def planned(number, action):
        block, found = move(number)
        block = block._replace(number=number, stated=(("CLOUD_IP_CONFIG", block.ip_config),))
        found = vm({**found.config.values, "tags": "homelab"}, vmid=found.vmid)
        return node_plan(action, node_facts(Verdict.HEALTHY, found, config=block))

    plan = Plan((planned(1, Action.KEEP), planned(2, action)), silent("vm1"))
    configs = {node.facts.found.vmid: node.facts.found.config for node in plan.nodes}
    pve = Mock(["vm_config"], vm_config=lambda _host, vmid, **_: configs[vmid])
    k3s = Mock(["addresses"], **{"addresses.last_known.return_value": []})

    _, of_server = Address(context(pve), k3s).find(plan)[0]

    assert of_server.cure.count("qm set") == edits
