"""Which components K3S_SYSTEM_REPLICAS scales, and which it leaves alone."""

import json
from unittest.mock import MagicMock, Mock

import pytest

from homelab.changes.system_replicas import SystemReplicas
from homelab.config.parsers import BadValue, system_replicas
from homelab.errors import Problem, Unreachable
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.upgrade.traefik_values import describe_unchecked, read_config
from homelab.k3s_manager.workloads.system_replicas import CHARTS, DEPLOYMENTS, SERVICES, Target, choose_target
from homelab.model import Action, K3sFacts, Plan, Status, Verdict
from homelab.model.change import Approval
from homelab.model.k3s_args import Flag
from homelab.model.replica_counts import ON_ALL_NODES
from homelab.model.settings import Request
from support.changes import replace
from unit.builders import CONFIG, k3s_node, node_config, node_facts, node_plan, vm
from unit.system_objects import chart_config, installed, packaged, written_values

STORED_VALUES = """\
# homelab wrote these values for 2 pods. After any edit, it leaves them alone.
deployment:
  replicas: 2
topologySpreadConstraints:
- maxSkew: 1
  topologyKey: kubernetes.io/hostname
  whenUnsatisfiable: DoNotSchedule
  matchLabelKeys: [pod-template-hash]
  labelSelector: {matchLabels: {app.kubernetes.io/name: traefik}}
- maxSkew: 1
  topologyKey: topology.kubernetes.io/zone
  whenUnsatisfiable: ScheduleAnyway
  matchLabelKeys: [pod-template-hash]
  labelSelector: {matchLabels: {app.kubernetes.io/name: traefik}}"""
"""What existing clusters have. Every later release must recognize it."""
SAME_NODE_VALUES = STORED_VALUES.replace("2", "3").replace(
    "topologySpread", "service:\n  spec:\n    trafficDistribution: PreferSameNode\ntopologySpread"
)
"""The same for the values that were added in 1.18."""
UPDATE_VALUES = SAME_NODE_VALUES.replace(
    "service:", "updateStrategy:\n  rollingUpdate:\n    maxUnavailable: 1\nservice:"
)
"""The same for those that were added in 1.19."""
OLD, NEW = "v1.33.13+k3s1", "v1.34.1+k3s1"
KEPT = node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, vm()))
BOTH = ["CoreDNS", "Traefik"]


def plan_of(*more_vms, **of_the_last):
    nodes = (k3s_node("k3s-vm-pve1"), k3s_node("b"), k3s_node("c", **of_the_last))
    return Plan((KEPT, *more_vms), K3sFacts(is_wanted=True, nodes=nodes))


def setting_for(objects, *, is_unattended=False, **k3s):
    """Return the setting for three pods, and the server that it would change."""
    settings = replace(CONFIG.k3s, **{"system_replicas": 3} | k3s)
    config = replace(CONFIG, k3s=settings, request=Request(is_unattended=is_unattended))
    server = Mock(spec=K3sServer, list_objects=Mock(side_effect=objects.get))
    servers = Mock(ask=lambda request: request(server), nodes=lambda: plan_of().k3s.nodes)
    return SystemReplicas(MagicMock(config=config), Mock(list_objects=server.list_objects, servers=servers)), server


def titles(changes):
    return [change.payload.title for _, change in changes]


def with_config(values=STORED_VALUES, traefik=2, **more):
    return installed(3, traefik, chart_config(values, **more))


CLUSTERS = {
    "as k3s installs it": (installed(), BOTH),
    "applied": (with_config(written_values(3), 3), []),
    "applied, and Helm is still at work": (with_config(written_values(3), 1), []),
    "applied with a lower number": (with_config(failurePolicy="reinstall"), ["Traefik"]),
    "scaled further by the owner": (installed(4, 4, chart_config(STORED_VALUES)), []),
    "scaled to zero": (installed(0, 0, chart_config(STORED_VALUES)), []),
    "the owner's values": (with_config("log: {level: DEBUG}"), []),
    "a value was added": (with_config(f"{STORED_VALUES}\nlog: {{}}"), []),
    "the number was edited": (with_config(STORED_VALUES.replace("replicas: 2", "replicas: 1")), []),
    "values in a Secret": (with_config(valuesSecrets=[{"name": "acme"}]), []),
    "values as an object": (installed(3, 2, packaged("traefik", "", valuesContent=STORED_VALUES, values={"a": 1})), []),
    "copied into a manifest": (with_config(manifest="traefik-config"), []),
    "no Deployments yet": (installed() | {DEPLOYMENTS: []}, ["Traefik"]),
    "another CoreDNS": (installed() | {DEPLOYMENTS: [packaged("coredns", "", replicas=1)]}, ["Traefik"]),
    "Traefik from plain Helm": (installed() | {CHARTS: []}, ["CoreDNS"]),
    "another HelmChart": (installed() | {CHARTS: [packaged("traefik", "mine")]}, ["CoreDNS"]),
    "ACME in k3s' chart": (installed() | {CHARTS: [packaged("traefik", valuesContent="acme: {}")]}, ["CoreDNS"]),
}


@pytest.mark.parametrize(("objects", "scaled"), CLUSTERS.values(), ids=list(CLUSTERS))
def test_only_what_k3s_and_homelab_own_is_planned_and_scaled(objects, scaled):
    setting, server = setting_for(objects)

    assert titles(setting.find(plan_of())) == scaled
    setting.apply_to_new_cluster()
    assert server.kubectl.call_count + server.create.call_count == len(scaled)


@pytest.mark.parametrize(
    ("plan", "wanted"),
    [
        (plan_of(), 3),
        (plan_of(is_ready=False), 2),
        (plan_of(is_cordoned=True), 2),
        (plan_of(stopped_at=1), 2),
        (plan_of(taints=("gpu=true:NoSchedule",)), 2),
        (plan_of(taints=("CriticalAddonsOnly=true:NoExecute", "slow:PreferNoSchedule")), 3),
        (plan_of(node_plan(Action.CREATE, node_facts(Verdict.ABSENT, number=4))), 4),
        (
            plan_of(
                node_plan(Action.CREATE, node_facts(Verdict.ABSENT, config=node_config(4, taints=("a:NoExecute",))))
            ),
            3,
        ),
    ],
)
def test_no_more_pods_are_planned_than_nodes_will_accept(plan, wanted):
    setting, _ = setting_for(installed(), system_replicas=9)

    assert [change.new for _, change in setting.find(plan)] == [str(wanted)] * 2


@pytest.mark.parametrize(
    ("plan", "settings"),
    [
        (plan_of(), {"system_replicas": None}),
        (plan_of(), {"system_replicas": 1}),
        (plan_of(), {"server_args": (Flag("disable", "coredns"), Flag("disable-helm-controller", "true"))}),
        (plan_of(settings={"disable": "traefik,coredns"}), {}),
        (plan_of()._replace(others=(KEPT.facts,)), {}),
        (plan_of()._replace(k3s=plan_of().k3s._replace(problem=Problem("k3s is down"))), {}),
    ],
    ids=["unset", "one", "disabled in .env", "disabled on a server", "named VMs", "no cluster"],
)
def test_cluster_is_not_even_read(plan, settings):
    setting, server = setting_for(installed(), **settings)

    assert setting.find(plan) == []
    server.list_objects.assert_not_called()


def test_plan_of_a_new_cluster_includes_both_components():
    setting, _ = setting_for({}, is_new_cluster=True)

    assert [change.approval for _, change in setting.find(plan_of())] == [Approval.PART_OF_ACTION] * 2


@pytest.mark.parametrize("is_unattended", [False, True])
def test_unreadable_component_is_reported_to_a_person_and_does_not_hide_the_other(is_unattended):
    setting, _ = setting_for(installed() | {CHARTS: [{}]}, is_unattended=is_unattended)

    assert titles(setting.find(plan_of())) == ["CoreDNS"]
    assert (setting.review(plan_of()) is None) is is_unattended


def test_writes_are_conditional_on_what_was_read():
    setting, server = setting_for(installed(2, 2, chart_config(STORED_VALUES)))

    assert setting.apply(plan_of().with_changes(setting.find(plan_of())))

    scale, patch = (call.args for call in server.kubectl.call_args_list)
    assert "--current-replicas=2" in scale
    assert json.loads(patch[-1]) == {"metadata": {"resourceVersion": "7"}, "spec": {"valuesContent": written_values(3)}}


def test_failure_is_a_warning_for_a_new_cluster_and_an_error_for_a_run():
    setting, server = setting_for(installed())
    server.kubectl.side_effect = Unreachable("the server", "connection reset")
    outcomes, warnings = [], []
    setting.context.report = Mock(add=outcomes.extend, warn=warnings.append)

    setting.apply_to_new_cluster()

    assert [warning.what for warning in warnings] == ["cannot apply K3S_SYSTEM_REPLICAS to CoreDNS"]
    assert [outcome.what for outcome in outcomes] == ["scaled Traefik to 3 pods"]
    assert not setting.apply(plan_of().with_changes(setting.find(plan_of())))
    assert outcomes[-1].status is Status.FAILED


@pytest.mark.parametrize(
    ("values", "warns"), [(STORED_VALUES, False), ("log: {level: DEBUG}", True)], ids=["own", "other"]
)
def test_upgrade_asks_the_owner_to_check_only_their_own_values(values, warns):
    server = Mock(spec=K3sServer, objects=Mock(return_value=[chart_config(values)]))

    assert bool(describe_unchecked(read_config(server), "v1.99.0+k3s1")) is warns


@pytest.mark.parametrize("chart_spec", [{}, {"failurePolicy": "retry"}])
def test_new_config_keeps_the_failure_policy_of_the_chart(chart_spec):
    setting, server = setting_for(installed() | {CHARTS: [packaged("traefik", **chart_spec)]})

    setting.apply_to_new_cluster()

    assert json.loads(server.create.call_args.args[0])["spec"] == {"valuesContent": written_values(3), **chart_spec}


@pytest.mark.parametrize(
    ("key", "versions", "target"),
    [
        (2, [NEW] * 3, Target(2)),
        (3, [NEW] * 4, Target(3, True)),
        (ON_ALL_NODES, [NEW] * 12, Target(12, True)),
        (ON_ALL_NODES, [NEW] * 2, Target(2)),
        (ON_ALL_NODES, [NEW, NEW, OLD], Target(3)),
        (ON_ALL_NODES, [NEW, NEW, ""], Target(3)),
        (ON_ALL_NODES, [NEW, NEW, NEW, OLD], Target(4, True)),
    ],
)
def test_own_pod_is_preferred_from_three_pods_on_if_all_servers_know_the_field(key, versions, target):
    nodes = [k3s_node(str(at), version=version, is_server=at < 3) for at, version in enumerate(versions)]

    assert choose_target(key, len(nodes), nodes) == target


DNS_PATCH = {"trafficDistribution": "PreferSameNode"}
RECENT_CLUSTERS = {
    "two pods from 1.17": (
        installed(2, 2, chart_config(STORED_VALUES)),
        ["3", "PreferSameNode"] * 2,
        [DNS_PATCH, {"valuesContent": UPDATE_VALUES}],
    ),
    "scaled further by the owner": (
        installed(12, 12, chart_config(STORED_VALUES)),
        ["PreferSameNode"] * 2,
        [DNS_PATCH, {"valuesContent": written_values(12, True)}],
    ),
    "applied": (installed(3, 3, chart_config(SAME_NODE_VALUES), **DNS_PATCH), [], []),
    "Helm is still at work": (with_config(SAME_NODE_VALUES), ["PreferSameNode"], [DNS_PATCH]),
    "a node has joined": (
        installed(2, 2, chart_config(written_values(2, True)), **DNS_PATCH),
        ["3", "3"],
        [{"valuesContent": UPDATE_VALUES}],
    ),
    "the owner's distribution": (
        installed(3, 2, chart_config(STORED_VALUES), trafficDistribution="PreferClose"),
        ["3"],
        [{"valuesContent": written_values(3)}],
    ),
    "the owner's values and Service": (with_config("log: {}") | {SERVICES: [packaged("kube-dns", "")]}, [], []),
    "the distribution was edited": (
        with_config(written_values(2, True).replace("Node", "Zone")) | {SERVICES: []},
        [],
        [],
    ),
    "scaled to zero": (installed(0, 0), [], []),
}


@pytest.mark.parametrize(("objects", "planned", "patches"), RECENT_CLUSTERS.values(), ids=list(RECENT_CLUSTERS))
def test_distribution_is_set_once_and_never_replaces_the_owners(objects, planned, patches):
    setting, server = setting_for(objects)
    plan = Plan(
        (KEPT,), K3sFacts(is_wanted=True, nodes=tuple(replace(one, version=NEW) for one in plan_of().k3s.nodes))
    )
    setting.k3s.servers.nodes = lambda: plan.k3s.nodes

    changes = setting.find(plan)
    assert setting.apply(plan.with_changes(changes))

    sent = [json.loads(call.args[-1]) for call in server.kubectl.call_args_list if call.args[0] == "patch"]
    assert [change.new for _, change in changes] == planned
    assert sent == [{"metadata": {"resourceVersion": "7"}, "spec": spec} for spec in patches]


@pytest.mark.parametrize(("text", "replicas"), [("all", ON_ALL_NODES), ("ALL", ON_ALL_NODES), ("9", 9)])
def test_key_is_a_number_or_all(text, replicas):
    assert system_replicas(text) == replicas


@pytest.mark.parametrize("text", ["0", "10", str(ON_ALL_NODES), "every"])
def test_other_value_is_rejected_with_both_choices(text):
    with pytest.raises(BadValue) as error:
        system_replicas(text)

    assert error.value.wanted == '"all" or a whole number of pods from 1 to 9'


GPU = ("gpu=true:NoSchedule",)
TAINTED_CLUSTERS = {
    "one node": (with_config(UPDATE_VALUES, 3), [(), (), GPU], 2),
    "two nodes": (with_config(UPDATE_VALUES, 3), [(), GPU, GPU], 1),
    "values from 1.18": (with_config(SAME_NODE_VALUES, 3), [(), (), GPU], 2),
    "the taint is gone": (with_config(written_values(1, True), 1), [(), (), ()], 3),
    "Helm is still at work": (with_config(written_values(2, True), 3), [(), (), GPU], None),
    "every node": (with_config(UPDATE_VALUES, 3), [GPU, GPU, GPU], None),
    "a dead node": (with_config(UPDATE_VALUES, 3), [(), (), ("node.kubernetes.io/unreachable:NoExecute",)], None),
    "a tolerated taint": (with_config(UPDATE_VALUES, 3), [(), (), ("CriticalAddonsOnly:NoExecute",)], None),
    "the owner's values": (with_config(f"{UPDATE_VALUES}\nlog: {{}}", 3), [(), (), GPU], None),
    "the owner's count": (with_config(UPDATE_VALUES, 4), [(), (), GPU], None),
}


@pytest.mark.parametrize(("objects", "taints", "count"), TAINTED_CLUSTERS.values(), ids=list(TAINTED_CLUSTERS))
def test_own_count_of_traefik_follows_the_nodes_that_accept_it(objects, taints, count):
    setting, server = setting_for(objects)
    nodes = tuple(replace(node, taints=own) for node, own in zip(plan_of().k3s.nodes, taints, strict=True))
    plan = Plan((KEPT,), K3sFacts(is_wanted=True, nodes=nodes))
    setting.k3s.servers.nodes = lambda: nodes

    changes = setting.find(plan)
    assert setting.apply(plan.with_changes(changes))

    sent = [json.loads(call.args[-1])["spec"]["valuesContent"] for call in server.kubectl.call_args_list]
    assert [change.new for _, change in changes] == ([str(count)] if count else [])
    assert sent == ([written_values(count, True)] if count else [])


def test_only_pod_of_traefik_stays_available_during_an_update():
    assert "maxUnavailable" not in written_values(1)
