"""What the visitors of an app notice when a host dies or the VMs are renewed, and who configures Traefik."""

from __future__ import annotations

import json
import shlex
from typing import Any

import pytest

from real_k3s.cluster import FIRST, SECOND, THIRD, RealCluster, is_ready
from real_k3s.website import Website

SERVERS = (FIRST, SECOND, THIRD)
SYSTEM = ("-n", "kube-system")
LABELS = {"coredns": "k8s-app=kube-dns", "traefik": "app.kubernetes.io/name=traefik"}
TRAEFIK_CONFIG = (*SYSTEM, "helmchartconfig", "traefik")
OWNERS_FILE = "/var/lib/rancher/k3s/server/manifests/traefik-config.yaml"
OWNERS_CONFIG = {
    "apiVersion": "helm.cattle.io/v1",
    "kind": "HelmChartConfig",
    "metadata": {"name": "traefik", "namespace": "kube-system"},
    "spec": {"valuesContent": "deployment: {podLabels: {configured-by: owner}}"},
}


def list_pods(cluster: RealCluster, component: str) -> list[Any]:
    pods = cluster.get(*SYSTEM, "pods", "-l", LABELS[component])["items"]
    return [pod for pod in pods if "deletionTimestamp" not in pod["metadata"]]


def find_serving_nodes(cluster: RealCluster, component: str) -> set[str]:
    return {pod["spec"]["nodeName"] for pod in list_pods(cluster, component) if is_ready(pod)}


def is_spread(cluster: RealCluster, replicas: int) -> bool:
    return all(len(find_serving_nodes(cluster, one)) == len(list_pods(cluster, one)) == replicas for one in LABELS)


def apply_settings(cluster: RealCluster, replicas: int) -> None:
    """One replica is the default of k3s, which needs no key."""
    cluster.configure(K3S_VIP=cluster.lab.network.virtual, K3S_SYSTEM_REPLICAS=str(replicas) if replicas > 1 else "")
    cluster.succeeds("--yes")
    cluster.wait_until(lambda: is_spread(cluster, replicas))
    cluster.wait_for_rollout("kube-system", "traefik")


def prepare_worst_case(cluster: RealCluster) -> str:
    """Give the holder of the virtual IP a pod of each component and none of the website. Return its name."""
    holder = cluster.find_holder()
    others = [name for name in SERVERS if name != holder]
    cluster.kubectl("cordon", *others)
    for component in LABELS:
        if holder not in find_serving_nodes(cluster, component):
            cluster.kubectl(*SYSTEM, "delete", "pod", list_pods(cluster, component)[0]["metadata"]["name"])
    cluster.wait_until(lambda: all(holder in find_serving_nodes(cluster, component) for component in LABELS))
    cluster.kubectl("uncordon", *others)
    Website(cluster).deploy(others)
    assert cluster.find_holder() == holder
    return holder


@pytest.mark.parametrize("replicas", [1, 2])
def test_downtime_of_a_dead_host_lasts_until_pods_move_unless_they_have_replicas(three_servers, replicas):
    cluster, website = three_servers, Website(three_servers)
    apply_settings(cluster, replicas)
    dead = prepare_worst_case(cluster)

    with website.measuring(f"A host stays dead, with {replicas} of each system pod"):
        cluster.shell(dead, "ip link set eth0 down")  # a killed container would still close its connections
        cluster.power_off(dead)
        cluster.wait_until(lambda: not is_ready(cluster.get("node", dead)))
        cluster.wait_until(website.works)
        nodes_at_recovery = {pod["spec"].get("nodeName") for one in LABELS for pod in list_pods(cluster, one)}
        cluster.wait_until(lambda: is_spread(cluster, replicas))

    assert (dead in nodes_at_recovery) == (replicas > 1)
    cluster.qm("start", dead)


def test_downtime_of_a_renewal_ends_with_system_pods_on_different_hosts(three_servers):
    cluster, website = three_servers, Website(three_servers)
    apply_settings(cluster, replicas=2)
    website.deploy(SERVERS)
    disks = {name: cluster.os_disk(name) for name in SERVERS}
    cluster.lab.fault("image-renewed", days=30)

    with website.measuring("All three VMs are renewed"):
        cluster.succeeds("renew", "--yes")

    assert all(cluster.os_disk(name) != disks[name] for name in SERVERS)
    assert is_spread(cluster, replicas=2)


@pytest.mark.parametrize("way", ["kubectl", "manifests"])
def test_owners_traefik_config_replaces_homelabs_and_is_left_alone(three_servers, way):
    cluster = three_servers
    apply_settings(cluster, replicas=2)

    if way == "kubectl":
        cluster.kubectl("apply", "-f-", stdin=json.dumps(OWNERS_CONFIG))
    else:
        cluster.shell(FIRST, f"echo {shlex.quote(json.dumps(OWNERS_CONFIG))} >{OWNERS_FILE}")
    cluster.wait_until(
        lambda: [pod["metadata"]["labels"].get("configured-by") for pod in list_pods(cluster, "traefik")] == ["owner"]
    )
    theirs = cluster.get(*TRAEFIK_CONFIG)
    cluster.succeeds("--yes")

    assert cluster.get(*TRAEFIK_CONFIG) == theirs
    assert "HelmChartConfig" in cluster.succeeds("status")
    cluster.shell(FIRST, f"rm -f {OWNERS_FILE}")
    cluster.kubectl("delete", *TRAEFIK_CONFIG)
