"""When DNS or ingress counts as down."""

from functools import partial

import pytest

from homelab.errors import Failed
from homelab.k3s_manager.workloads.system_pods import (
    GROUPS,
    INSTALLER_PODS,
    TRAEFIK_PODS,
    describe_outages,
    find_failing_components,
    list_spreads,
)
from homelab.state.vm_notes import format_time
from unit.builders import k3s_node
from unit.system_objects import NOW, system_pod

NODES = (
    k3s_node("a", ready_since=NOW - 600),
    k3s_node("booted", ready_since=NOW - 599),
    k3s_node("dead", is_ready=False),
)
unready = partial(system_pod, is_ready=False)


def restarted(times, *, ran_s):
    last_run = {"startedAt": format_time(NOW - 5 - ran_s), "finishedAt": format_time(NOW - 5)}
    return unready("a", for_s=5, restartCount=times, lastState={"terminated": last_run})


def test_each_component_has_its_own_finding_which_blames_no_node():
    findings = find_failing_components([unready("a", group) for group in GROUPS], NODES, NOW)

    assert [(one.subject, one.label) for one in findings] == [("coredns", ""), ("traefik", ""), ("servicelb", "")]


DOWN = {
    "ready for a moment at each start": ([restarted(7, ran_s=2)], "logs coredns-a"),
    "the other pod is on a dead node": ([system_pod("dead"), unready("a")], "logs coredns-a"),
    "no node has room": ([unready("", phase="Pending")], "describe pod coredns-"),
    "another component is starting": ([unready("a"), unready("a", GROUPS[1], for_s=1)], "logs coredns-a"),
    "Helm has uninstalled it": ([unready("a", INSTALLER_PODS)], "logs traefik-a"),
}
WORKING = {
    "disabled": [],
    "installed, then disabled": [unready("a", INSTALLER_PODS, phase="Succeeded")],
    "its upgrade fails, but it runs": [unready("a", INSTALLER_PODS), system_pod("a", TRAEFIK_PODS)],
    "one of two is ready": [unready("a"), system_pod("booted")],
    "ended by a shutdown": [unready("a", phase="Failed")],
    "a pod of the owner": [unready("a") | {"metadata": {"name": "traefik-forward-auth-1"}}],
}
UNDECIDED = {
    "briefly": ([unready("a", for_s=599)], NODES),
    "Helm is trying again": ([system_pod("a", INSTALLER_PODS, for_s=5)], NODES),
    "few crashes": ([restarted(6, ran_s=2)], NODES),
    "many reboots": ([restarted(20, ran_s=86_400)], NODES),
    "a replacement is starting": ([unready("a"), unready("a", for_s=5)], NODES),
    "its node is dead": ([unready("dead")], NODES),
    "its node has just booted": ([unready("booted")], NODES),
    "its node starts no containers": ([unready("a", state={"waiting": {"reason": "ContainerCreating"}})], NODES),
    "all nodes are cordoned": ([unready("", phase="Pending")], [NODES[0]._replace(is_cordoned=True)]),
}


@pytest.mark.parametrize(("pods", "hint"), DOWN.values(), ids=list(DOWN))
def test_component_without_a_working_pod_is_down(pods, hint):
    (finding,) = find_failing_components(pods, NODES, NOW)

    assert hint in finding.problem.cure


@pytest.mark.parametrize("pods", WORKING.values(), ids=list(WORKING))
def test_component_that_works_or_has_no_pods_is_not_reported(pods):
    assert find_failing_components(pods, NODES, NOW) == []


@pytest.mark.parametrize(("pods", "nodes"), UNDECIDED.values(), ids=list(UNDECIDED))
def test_outage_that_is_young_or_has_another_cause_is_neither_reported_nor_resolved(pods, nodes):
    with pytest.raises(Failed, match="not ready yet"):
        find_failing_components(pods, nodes, NOW)


def test_outage_is_described_until_it_has_a_finding_of_its_own():
    pods = [unready("a"), system_pod("a", INSTALLER_PODS, for_s=5)]

    outages = describe_outages(list_spreads(pods, {"a": "pve1"}), find_failing_components(pods, NODES, NOW))

    assert outages == ["ingress is down: Traefik has no ready pod"]
