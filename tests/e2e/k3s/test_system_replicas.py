"""Cluster DNS and ingress: K3S_SYSTEM_REPLICAS, what `status` promises, and the alert when they are down."""

import json
import time
from shlex import quote
from textwrap import dedent

import yaml

from support.scenarios.long_waits import with_sparse_polling

pytestmark = with_sparse_polling

TWO = {"K3S_SYSTEM_REPLICAS": "2"}
ALL = {"K3S_SYSTEM_REPLICAS": "all"}
PROMISE = "healthy; survives the loss of one host"


def kubectl(lab, words):
    return lab.shell("k3s-vm-pve1", f"k3s kubectl -n kube-system {words}")


def pods_of(lab, name):
    pods = json.loads(kubectl(lab, "get pods -o json"))["items"]
    return [pod for pod in pods if pod["metadata"]["name"].startswith(name)]


def until_spread(lab, coredns, traefik):
    """Wait until the components have pods on these numbers of nodes."""

    def count_nodes(name):
        return len({pod["spec"].get("nodeName") for pod in pods_of(lab, name)} - {None})

    lab.wait_until(lambda: (count_nodes("coredns"), count_nodes("traefik")) == (coredns, traefik))


def prefer_same_node(lab):
    names = ("service kube-dns", "helmchartconfig traefik")
    return ["PreferSameNode" in kubectl(lab, f"get {name} -o json") for name in names]


def set_traefik_values(lab, text):
    kubectl(
        lab, f"patch helmchartconfig traefik --type=merge -p {quote(json.dumps({'spec': {'valuesContent': text}}))}"
    )


def test_new_cluster_gets_the_pods_and_names_the_address_for_apps(lab, homelab):
    lab.reset("bare")
    address = lab.network.guest(200)

    run = homelab("create-cluster", K3S_VIP=address, **ALL)

    assert run.exit_code == 0, run.text
    assert f"your apps at {address}" in run.out
    until_spread(lab, 3, 3)
    pod_spec = json.loads(kubectl(lab, "get deployment coredns -o json"))["spec"]["template"]["spec"]
    assert [one.get("matchLabelKeys") for one in pod_spec["topologySpreadConstraints"]] == [["pod-template-hash"], None]
    assert all(prefer_same_node(lab))

    for host in ("pve1", "pve2", "pve3"):
        lab.shell(f"k3s-vm-{host}", "systemctl stop homelab-vip")
    settings = {"K3S_VIP": address, "K3S_EXISTING_NODE_IP": lab.shell("k3s-vm-pve1", "hostname -I").split()[0]}
    assert "the kubeconfig depends on the one server" in homelab("kubeconfig", **settings).err
    lab.shell("k3s-vm-pve1", "systemctl start homelab-vip")
    lab.wait_until(lambda: address in lab.shell("k3s-vm-pve1", "ip -j -4 address show"))
    assert "warning" not in homelab("kubeconfig", **settings).err
    assert all(address in (homelab.home / name).read_text() for name in ("kubeconfig", ".kube/config"))


def test_restore_spreads_the_pods_again(lab, homelab):
    lab.reset("self-founded", servers=3)
    assert homelab(**ALL).exit_code == 0
    until_spread(lab, 3, 3)
    assert homelab("backup", **ALL).exit_code == 0
    for vmid, vm in lab.snapshot()["vms"].items():
        lab.shell(vm["node"], f"qm stop {vmid}")

    run = homelab("restore", "latest", "--yes", **ALL)

    assert (run.exit_code, "deleted the spare pods of Traefik" in run.text) == (0, True), run.text
    until_spread(lab, 3, 3)


def test_manual_run_scales_an_existing_cluster_until_the_owner_replaces_the_values(lab, homelab):
    lab.reset("self-founded", servers=3)
    assert "set K3S_SYSTEM_REPLICAS=all" in homelab("status").out
    assert "Changes to the cluster:" in homelab("plan", **TWO).out
    assert "k3s: a run would change the CoreDNS replicas" in homelab("status", **TWO).out
    assert "not applied to the cluster" in homelab("--cron", BACKUP_DIR="off", **TWO).err
    assert kubectl(lab, "get helmchartconfigs -o name") == ""

    assert homelab(**TWO).exit_code == 0
    until_spread(lab, 2, 2)
    assert PROMISE in homelab("status", **TWO).out
    assert not any(prefer_same_node(lab))
    assert homelab(**ALL).exit_code == 0
    until_spread(lab, 3, 3)
    assert all(prefer_same_node(lab))

    assert homelab("--yes", K3S_TAINTS_2="gpu=true:NoSchedule", **ALL).exit_code == 0
    until_spread(lab, 3, 2)

    set_traefik_values(lab, "log: {level: DEBUG}")
    until_spread(lab, 3, 1)
    assert "K3S_SYSTEM_REPLICAS" not in homelab("--yes", **TWO).text
    assert kubectl(lab, "get helmchartconfig traefik -o jsonpath={.spec.valuesContent}") == "log: {level: DEBUG}"
    earlier = len(lab.requests)
    assert "warning" not in homelab("--cron", BACKUP_DIR="off", **TWO).text
    assert [request for request in lab.requests[earlier:] if request.via == "ssh"] == []
    status, doctor = homelab("status", "--details", **TWO), homelab("doctor", **TWO)
    assert (status.exit_code, doctor.exit_code, "ingress does not" in status.out) == (0, 0, True)
    values, from_doctor = (read_suggested_values(run.text) for run in (status, doctor))
    assert yaml.safe_load(values) == yaml.safe_load(from_doctor)
    set_traefik_values(lab, values)
    until_spread(lab, 3, 2)
    assert PROMISE in homelab("status", **TWO).out


def read_suggested_values(text):
    return dedent(text.partition("valuesContent:\n")[2].rpartition("}}")[0] + "}}")


def test_crashing_dns_is_sent_once_and_blames_no_node(lab, homelab, shared_clock, receiver):
    lab.reset("self-founded", servers=3)
    name = pods_of(lab, "coredns")[0]["metadata"]["name"]
    container = {"name": "coredns", "ready": False, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(shared_clock.now()))
    condition = {"type": "Ready", "status": "False", "lastTransitionTime": now}
    crashing = {"conditions": [condition], "containerStatuses": [container]}
    kubectl(lab, f"patch pod {name} --type=merge -p {quote(json.dumps({'status': crashing}))}")
    for run in (homelab("status"), homelab("doctor")):
        assert (run.exit_code, "DNS is down: CoreDNS has no ready pod" in run.out) == (0, True), run.text
        assert "healthy" not in run.out
    assert json.loads(homelab("status", "--json").out)["is_healthy"]
    shared_clock.advance(600)

    runs = [homelab("--cron", NOTIFY_URL=receiver.url, BACKUP_DIR="off") for _ in range(2)]
    status, doctor = homelab("status"), homelab("doctor")

    (alert,) = receiver.taken()
    assert [run.exit_code for run in (*runs, status, doctor)] == [0, 0, 0, 0]
    assert status.out.startswith("Not healthy: the cluster's DNS is down")
    for text in (alert.text, status.text, doctor.text):
        assert f"kubectl -n kube-system logs {name}" in text
    assert "k3s-vm-" not in alert.text
