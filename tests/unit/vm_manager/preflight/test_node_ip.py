"""A VM does not lose the address that its k3s is told to use."""

from contextlib import nullcontext

import pytest

from homelab.errors import NodeFailed
from homelab.model import Action, Verdict
from homelab.vm_manager.preflight.addresses import check_node_ip
from unit.builders import k3s_cluster, k3s_node, node_config, node_facts, node_plan, vm

PRESENT = "ip=192.0.2.9/24,gw=192.0.2.1"
OTHER = "ip=192.0.2.10/24,gw=192.0.2.1"


@pytest.mark.parametrize(
    ("node_ip", "wanted", "is_ready", "is_refused"),
    [
        pytest.param("192.0.2.9", OTHER, True, True, id="another address"),
        pytest.param(["192.0.2.9,2001:db8::9"], "ip=dhcp", True, True, id="dual stack goes to DHCP"),
        pytest.param("192.0.2.9", PRESENT, True, False, id="the same address"),
        pytest.param("192.0.2.99", OTHER, True, False, id="the address of another card"),
        pytest.param("192.0.2.9", OTHER, False, False, id="the flag may be corrected already"),
    ],
)
def test_new_address_is_refused_while_node_ip_has_the_old_one(node_ip, wanted, is_ready, is_refused):
    facts = node_facts(Verdict.HEALTHY, vm({"ipconfig0": PRESENT}), config=node_config(ip_config=wanted))
    cluster = k3s_cluster(k3s_node("k3s-vm-pve1", is_ready=is_ready, settings={"node-ip": node_ip}))

    with pytest.raises(NodeFailed, match=r"node-ip setting has 192\.0\.2\.9") if is_refused else nullcontext():
        check_node_ip(node_plan(Action.REPLACE, facts), cluster)
