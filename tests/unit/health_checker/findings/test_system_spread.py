"""What `status` says about DNS and ingress on a lost host. The nodes a and b share a host, and x is no VM."""

import pytest

from homelab.cli.commands.status.host_loss import describe_survival
from homelab.health_checker.findings.system_spread import find_lacking_spread, read_spreads
from homelab.k3s_manager.workloads.pod_health import SYSTEM_PODS
from homelab.k3s_manager.workloads.system_pods import GROUPS
from homelab.k3s_manager.workloads.system_replicas import DEPLOYMENTS
from homelab.model import K3sFacts
from homelab.model.replica_counts import ON_ALL_NODES
from unit.builders import UUID, k3s_node, vm
from unit.surveys import survey_of
from unit.system_objects import chart_config, installed, system_pod, written_values

HOSTS = {"a": "pve1", "b": "pve1", "c": "pve2"}
OWNERS = chart_config("log: {level: DEBUG}")


def survey_with(coredns="ac", traefik="ac", servicelb="abc", *, replicas=2, config=None, down=""):
    vms = [vm({"smbios1": f"uuid={name}{UUID[1:]}"}, node=host) for name, host in HOSTS.items()]
    nodes = tuple(
        k3s_node(name, version="v1.36.2+k3s1", system_uuid=name + UUID[1:], is_ready=name not in down)
        for name in "abcx"
    )
    placement = zip(GROUPS, (coredns, traefik, servicelb), strict=True)
    pods = [system_pod(name, group) for group, names in placement for name in names]
    for pod in pods:
        if pods.count(pod) > 1:
            pod["metadata"]["name"] += str(pods.count(pod))
    survey = survey_of(*vms, k3s=K3sFacts(is_wanted=True, nodes=nodes))
    survey.context.config.k3s.system_replicas = replicas
    survey.k3s.list_objects = (installed(len(coredns), len(traefik), config) | {SYSTEM_PODS: pods}).get
    return survey


@pytest.mark.parametrize("cluster", [{}, {"coredns": "ax"}, {"servicelb": ""}])
def test_pods_on_two_hosts_survive_also_without_the_key(cluster):
    lines = describe_survival(read_spreads(survey_with(**cluster)), None, "host", has_shared_address=True)

    assert lines == ["survives the loss of one host"]


@pytest.mark.parametrize("servicelb", ["abc", ""])
def test_virtual_ip_is_missed_only_if_apps_use_the_addresses_of_the_nodes(servicelb):
    lines = describe_survival(read_spreads(survey_with(servicelb=servicelb)), None, "host", has_shared_address=False)

    assert ("K3S_VIP" in lines[-1]) is bool(servicelb)


@pytest.mark.parametrize(
    ("cluster", "replicas", "caveat"),
    [
        ({"coredns": "a", "traefik": "c"}, None, "DNS and ingress do not; set K3S_SYSTEM_REPLICAS=all in .env"),
        ({"traefik": "c"}, 1, "ingress does not; set K3S_SYSTEM_REPLICAS=all in .env"),
        ({"coredns": "ab"}, 2, "DNS does not yet, despite K3S_SYSTEM_REPLICAS=2"),
        ({"coredns": "ax", "down": "x"}, 2, "DNS does not yet, despite K3S_SYSTEM_REPLICAS=2"),
        ({"coredns": "a"}, ON_ALL_NODES, "DNS does not yet, despite K3S_SYSTEM_REPLICAS=all"),
        ({"servicelb": "ab"}, None, "ingress does not, because ServiceLB is not ready on two hosts"),
        ({"traefik": ""}, 2, "ingress was not checked"),
        ({"coredns": "", "traefik": ""}, 2, "DNS and ingress were not checked"),
    ],
)
def test_only_the_api_is_promised_otherwise(cluster, replicas, caveat):
    lines = describe_survival(read_spreads(survey_with(**cluster)), replicas, "host", has_shared_address=True)

    assert lines == ["the API survives the loss of one host", caveat]


@pytest.mark.parametrize(
    ("cluster", "hint"),
    [
        ({"coredns": "ab"}, "delete pod coredns-b"),
        ({"traefik": "ab", "config": chart_config(written_values(2))}, "delete pod traefik-b"),
        ({"traefik": "a", "config": OWNERS}, "replicas: 2"),
        ({"traefik": "ab", "config": OWNERS}, "topologySpreadConstraints"),
        ({"traefik": "abc", "config": OWNERS, "replicas": 3}, "trafficDistribution: PreferSameNode"),
        ({"traefik": "abc", "config": OWNERS, "replicas": 3}, "merge them with the keys"),
        ({"coredns": "aacx", "replicas": ON_ALL_NODES}, "delete pod coredns-a2"),
        ({"coredns": "aaa", "replicas": ON_ALL_NODES}, "delete pod coredns-a2 coredns-a3"),
    ],
)
def test_owner_is_told_what_a_run_cannot_do(cluster, hint):
    (finding,) = find_lacking_spread(survey_with(**cluster))

    assert hint in finding.problem.cure


def test_owner_whose_values_spread_the_pods_is_told_to_delete_the_spare_ones():
    survey = survey_with(traefik="aaa", config=OWNERS, replicas=3)
    pod_spec = {"topologySpreadConstraints": [{"topologyKey": "kubernetes.io/hostname"}]}
    survey.list_objects(DEPLOYMENTS)[1]["spec"]["template"] = {"spec": pod_spec}

    (finding,) = find_lacking_spread(survey)

    assert finding.problem.cure.endswith("delete pod traefik-a2 traefik-a3")


SILENT = {
    "no key": {"coredns": "ab", "traefik": "a", "config": OWNERS, "replicas": None},
    "the plan has the change": {"coredns": "a", "traefik": "a"},
    "the owner's values suffice": {"config": OWNERS},
    "they suffice, and a node is down": {"config": OWNERS, "down": "c"},
    "the owner has chosen a distribution": {
        "traefik": "abc",
        "config": chart_config("service: {spec: {trafficDistribution: PreferClose}}"),
        "replicas": 3,
    },
    "a node was removed": {"coredns": "aabcx", "replicas": ON_ALL_NODES},
    "a pod waits for a stopped server": {"coredns": [*"abx", None], "down": "c", "replicas": ON_ALL_NODES},
    "one host": {"coredns": "ab", "traefik": "ab", "down": "cx"},
    "ServiceLB is confined to one host": {"servicelb": "ab"},
}


@pytest.mark.parametrize("cluster", SILENT.values(), ids=list(SILENT))
def test_nothing_is_asked_of_the_owner(cluster):
    assert list(find_lacking_spread(survey_with(**cluster))) == []
