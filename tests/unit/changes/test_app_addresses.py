"""A change that takes the apps away from the virtual IP says that their DNS names must follow."""

from unittest.mock import Mock

import pytest

from homelab.changes import k3s_flags, virtual_ip
from homelab.changes.taints import Taints
from homelab.model import Action, K3sFacts, Plan, Verdict
from homelab.model.k3s_args import Flag
from homelab.planning.servers.virtual_ip import VirtualIpPlan
from support.changes import replace
from unit.builders import CONFIG, UUID, k3s_node, node_config, node_facts, node_plan, vm

ADDRESS = "192.0.2.50"
NO_SERVICELB = (Flag("disable", "servicelb"),)


def names_dns(change):
    return "DNS names" in " ".join(change.notes)


def test_disabling_servicelb_names_dns_and_the_virtual_ip():
    (change,) = k3s_flags.compare("K3S_SERVER_ARGS", (), NO_SERVICELB, {}, {})

    assert names_dns(change)
    assert "virtual IP" in change.notes[0]


def test_removing_the_virtual_ip_names_dns():
    holder = Mock(record=Mock(address=ADDRESS), is_recorded=lambda _: False)

    ((_, change),) = virtual_ip.compare(VirtualIpPlan("", remove=(holder,)), [ADDRESS], is_unattended=False)

    assert names_dns(change)


@pytest.mark.parametrize(
    ("key", "has_other_server", "settings", "is_told"),
    [
        ("gpu", False, {}, True),
        ("gpu", True, {}, False),
        ("CriticalAddonsOnly", False, {}, False),
        ("gpu", False, {"virtual_ip": None}, False),
        ("gpu", False, {"server_args": NO_SERVICELB}, False),
    ],
)
def test_taint_names_dns_if_it_closes_the_last_server_to_servicelb(key, has_other_server, settings, is_told):
    facts = node_facts(Verdict.HEALTHY, vm(), config=node_config(1, taints=(f"{key}:NoSchedule",)))
    nodes = (k3s_node("k3s-vm-pve1", system_uuid=UUID), k3s_node("b", system_uuid="b", is_server=has_other_server))
    plan = Plan((node_plan(Action.KEEP, facts),), K3sFacts(is_wanted=True, nodes=nodes))
    config = replace(CONFIG, k3s=replace(CONFIG.k3s, **{"virtual_ip": ADDRESS} | settings))

    ((_, change),) = Taints(Mock(config=config), Mock()).find(plan)

    assert names_dns(change) is is_told
