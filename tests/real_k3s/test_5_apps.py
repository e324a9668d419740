"""What the visitors of an app notice when a host dies or the VMs are renewed, and who configures Traefik."""

from __future__ import annotations

import json
import shlex
from typing import Any

import pytest

from real_k3s import leaders
from real_k3s.cluster import FIRST, RealCluster, is_ready
from real_k3s.leaders import SERVERS
from real_k3s.website import Website

KEY_BY_REPLICAS = {1: "", 2: "2", 3: "all"}
"""homelab never scales down, so the scenarios use these in ascending order."""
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
    cluster.configure(K3S_VIP=cluster.lab.network.virtual, K3S_SYSTEM_REPLICAS=KEY_BY_REPLICAS[replicas])
    cluster.succeeds("--yes")
    cluster.wait_until(lambda: is_spread(cluster, replicas))
    cluster.wait_for_rollout("kube-system", "traefik")


def prepare_worst_case(cluster: RealCluster) -> str:
    """Return the leader of the controllers, after giving it all other roles and pods except those of the website."""
    holder = leaders.find_controller_leader(cluster)
    others = leaders.list_others(holder)
    leaders.move_virtual_ip(cluster, holder)
    cluster.kubectl("cordon", *others)
    for component in LABELS:
        if holder not in find_serving_nodes(cluster, component):
            cluster.kubectl(*SYSTEM, "delete", "pod", list_pods(cluster, component)[0]["metadata"]["name"])
    cluster.wait_until(lambda: all(holder in find_serving_nodes(cluster, component) for component in LABELS))
    cluster.kubectl("uncordon", *others)
    Website(cluster).deploy(others)
    leaders.move_etcd_leader(cluster, holder)
    assert (
        cluster.find_holder() == leaders.find_etcd_leader(cluster) == leaders.find_controller_leader(cluster) == holder
    )
    return holder


def kill_host(cluster: RealCluster, name: str) -> None:
    """Return when Kubernetes has noticed."""
    cluster.shell(name, "ip link set eth0 down")  # a killed container would still close its connections
    cluster.power_off(name)
    cluster.wait_until(lambda: not is_ready(cluster.get("node", name)))


@pytest.mark.parametrize("replicas", [1, 2])
def test_outage_after_a_dead_host_lasts_until_pods_move_unless_they_have_replicas(three_servers, replicas):
    cluster, website = three_servers, Website(three_servers)
    apply_settings(cluster, replicas)
    dead = prepare_worst_case(cluster)

    with website.measuring(f"A host stays dead, with {replicas} of each system pod"):
        kill_host(cluster, dead)
        cluster.wait_until(website.works)
        nodes_at_recovery = {pod["spec"].get("nodeName") for one in LABELS for pod in list_pods(cluster, one)}
        cluster.wait_until(lambda: is_spread(cluster, replicas))

    assert (dead in nodes_at_recovery) == (replicas > 1)
    cluster.qm("start", dead)


@pytest.mark.parametrize("trial", [1, 2])
def test_downtime_of_a_dead_host_is_at_most_five_seconds(three_servers, trial):
    cluster, website = three_servers, Website(three_servers)
    apply_settings(cluster, replicas=3)
    dead = prepare_worst_case(cluster)

    with website.measuring(f"Trial {trial}: the host of {dead} dies, with system pods on all nodes", limit_s=5):
        kill_host(cluster, dead)

    cluster.qm("start", dead)


def test_downtime_of_a_renewal_is_at_most_two_seconds_for_each_vm(three_servers):
    cluster, website = three_servers, Website(three_servers)
    apply_settings(cluster, replicas=3)
    cluster.lab.fault("image-renewed", days=30)

    for name in SERVERS:
        disk = cluster.os_disk(name)
        website.deploy(SERVERS)
        leaders.move_virtual_ip(cluster, name)

        with website.measuring(f"{name} is renewed while it holds the virtual IP", limit_s=2):
            cluster.succeeds("renew", name, "--yes")
            cluster.wait_until(lambda: is_spread(cluster, replicas=3))

        assert cluster.os_disk(name) != disk


@pytest.mark.parametrize("way", ["kubectl", "manifests"])
def test_owners_traefik_config_replaces_homelabs_and_is_left_alone(three_servers, way):
    cluster = three_servers
    apply_settings(cluster, replicas=3)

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
    assert "HelmChartConfig" in cluster.succeeds("status", "--details")
    cluster.shell(FIRST, f"rm -f {OWNERS_FILE}")
    cluster.kubectl("delete", *TRAEFIK_CONFIG)
