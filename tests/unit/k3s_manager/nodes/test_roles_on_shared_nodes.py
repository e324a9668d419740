"""The roles of VMs that share Proxmox hosts."""

from __future__ import annotations

import pytest

from homelab.k3s_manager.nodes.role_preview import list_new_cluster_warnings, preview_roles
from homelab.k3s_manager.nodes.roles import (
    RoleAssignment,
    assign_roles,
    choose_first_server,
    find_critical_hosts,
    find_server_candidates,
)
from homelab.model import Action, K3sFacts, NodePlan, Plan, Verdict
from homelab.model.settings import Role
from unit.builders import agent_node, k3s_node, node_config, node_facts, node_plan, vm

OUTSIDE = k3s_node("outside", system_uuid="outside")


def new_vms(names: str, **roles: Role) -> list[NodePlan]:
    """Return plans for VMs such as a1 and a2, whose letter is their Proxmox host."""
    configs = [
        node_config(number, name=name[0], vm_name=name, shares_node=True, role=roles.get(name, Role.AUTO))
        for number, name in enumerate(names.split(), start=1)
    ]
    return [node_plan(Action.CREATE, node_facts(Verdict.ABSENT, config=config)) for config in configs]


def servers_in(roles: dict[str, Role]) -> list[str]:
    return [label for label, role in roles.items() if role is Role.SERVER]


@pytest.mark.parametrize(
    ("names", "explicit", "servers"),
    [
        ("a1 a2 a3", {}, []),
        ("a1 a2 b1 b2", {}, ["a1", "b1"]),
        ("a1 a2 b1", {"a2": Role.SERVER}, ["a2", "b1"]),
        ("a1 a2 b1", {"a1": Role.AGENT}, ["a2", "b1"]),
        ("a1 a2 a3", {"a1": Role.SERVER, "a2": Role.SERVER}, ["a1", "a2"]),
    ],
)
def test_at_most_one_server_is_chosen_on_each_host(names, explicit, servers) -> None:
    assert servers_in(assign_roles(new_vms(names, **explicit), [OUTSIDE])) == servers


def test_server_that_is_not_part_of_the_run_occupies_its_host() -> None:
    excluded, *plans = new_vms("a1 a2 b1")

    assert servers_in(assign_roles(plans, [OUTSIDE, k3s_node("a1")], configs=[excluded.config])) == ["b1"]


def test_role_of_a_failed_server_does_not_go_to_a_host_that_has_one() -> None:
    plans = new_vms("a1 a2 b1 b2")
    roles = RoleAssignment(lambda _: None)
    roles.prepare(Plan(tuple(plans), K3sFacts(is_wanted=True)))
    roles.begin(plans[0], lambda: [OUTSIDE])

    roles.reassign_failed(plans[2])

    assert [roles.begin(plans[index], list) for index in (1, 3)] == [Role.AGENT, Role.SERVER]


def test_cluster_is_created_on_the_explicit_server_of_a_host() -> None:
    configs = [plan.config for plan in new_vms("a1 a2", a2=Role.SERVER)]

    assert choose_first_server(configs) == configs[1]


@pytest.mark.parametrize(("servers", "is_warned"), [("", False), ("a2 a3", True), ("a1 a2 a3", False)])
def test_plan_of_a_new_cluster_warns_about_two_servers(servers, is_warned) -> None:
    plans = new_vms("a1 a2 a3", **dict.fromkeys(servers.split(), Role.SERVER))
    roles = preview_roles(Plan(tuple(plans), K3sFacts(is_wanted=False)), creates_cluster=True)

    assert ("2 voting servers" in "".join(map(str, list_new_cluster_warnings(roles)))) is is_warned


def test_only_agents_on_hosts_without_a_server_are_suggested_as_servers() -> None:
    configs = [plan.config for plan in new_vms("a1 a2 b1 b2")]
    k3s = K3sFacts(is_wanted=True, nodes=(k3s_node("a1"), *map(agent_node, ("a2", "b1", "b2"))))

    assert [config.vm_name for config in find_server_candidates(configs, k3s)] == ["b1"]


@pytest.mark.parametrize(
    ("servers", "has_etcd", "critical"),
    [
        ("a1", True, ("a",)),
        ("a1 a2 b1", True, ("a",)),
        ("a1 b1", True, ("a", "b")),
        ("a1 b1 c1", True, ()),
        ("a1 b1", False, ()),
        ("a1 a2", False, ("a",)),
    ],
)
def test_host_is_critical_if_the_other_servers_cannot_run_the_cluster(servers, has_etcd, critical) -> None:
    names = servers.split()
    vms = [node_facts(Verdict.HEALTHY, vm({"smbios1": f"uuid={name}"}, node=name[0])) for name in names]
    nodes = tuple(k3s_node(name, system_uuid=name, is_etcd=has_etcd, is_etcd_voter=has_etcd) for name in names)

    assert find_critical_hosts(vms, K3sFacts(is_wanted=True, nodes=nodes)) == critical
