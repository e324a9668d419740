"""The kubectl on PATH, in any version, gets the same results as `k3s kubectl` on a server."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from pvelab.catalogue import UnknownChoice
from pvelab.kubernetes.kube_nodes import UNSCHEDULABLE
from pvelab.kubernetes.kube_objects import Document
from pvelab.lab import Lab
from pvelab.network.request_log import Request
from support.scenarios.releases import PRESENT

pytestmark = pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")
SERVER, AGENT, MEMBER = "k3s-server", "k3s-vm-pve3", "k3s-vm-pve2"
PATIENCE_S = 30.0
ANSWERS_WITHOUT_QUORUM = (
    "the server is currently unable to handle the request",
    "was refused - did you specify the right host or port",
    "apiserver not ready",
)
QUESTIONS = (
    "get nodes",
    "get nodes -o wide",
    "get no -o name",
    "get nodes --no-headers",
    f"get node {AGENT}",
    f"get node {AGENT} -o json",
    f"get node {AGENT} -o jsonpath={{.status.nodeInfo.systemUUID}}",
    "get ns",
    "get secrets -A",
    "get pods -A",
    "get pods -n kube-system -o wide --field-selector spec.nodeName=k3s-server",
)


@dataclass(frozen=True, slots=True)
class Kubectl:
    """Runs kubectl against the emulator, with a separate home directory."""

    lab: Lab
    home: Path

    def run(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run kubectl, and return its output and exit code."""
        return subprocess.run(
            ["kubectl", *words], env=self.environment, capture_output=True, text=True, timeout=PATIENCE_S, check=False
        )

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start it and do not wait."""
        return subprocess.Popen(
            ["kubectl", *words],
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def __call__(self, *words: str) -> str:
        """Run a command that must succeed, and return its output."""
        done = self.run(*words)
        assert done.returncode == 0, done
        return done.stdout

    def refused(self, *words: str) -> str:
        """Run a command that must fail, and return its error."""
        done = self.run(*words)
        assert done.returncode == 1, done
        return done.stderr

    @property
    def environment(self) -> dict[str, str]:
        """Return an environment whose KUBECONFIG is the emulator's file."""
        return {**os.environ, "HOME": str(self.home), "KUBECONFIG": self.lab.env["KUBECONFIG"], "TERM": "dumb"}

    def over_ssh(self, *words: str) -> str:
        """What k3s's own kubectl prints on the server."""
        return self.lab.shell(SERVER, " ".join(["k3s", "kubectl", *words]))

    def refused_over_ssh(self, *words: str) -> str:
        """Return the error of `k3s kubectl` on the server."""
        return self.over_ssh(*words, "2>&1 || true")

    def node(self, name: str) -> Document:
        """Return the stored Node object."""
        found: Document = json.loads(self.over_ssh("get", "node", name, "-o", "json"))
        return found


@pytest.fixture(scope="module")
def lab_in_real_time() -> Iterator[Lab]:
    with Lab() as lab:
        yield lab


@pytest.fixture
def kubectl(lab_in_real_time: Lab, tmp_path: Path) -> Kubectl:
    lab_in_real_time.reset("healthy")
    return Kubectl(lab_in_real_time, tmp_path)


def until(condition: Callable[[], bool]) -> None:
    """Wait in real time until the condition holds."""
    end = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < end
        time.sleep(0.02)


def requests(lab: Lab) -> list[Request]:
    """Return the requests to the Kubernetes API."""
    return [one for one in lab.requests if one.via == "kubernetes"]


def test_what_kubectl_prints_is_what_k3s_kubectl_prints_on_the_server(kubectl: Kubectl) -> None:
    for line in QUESTIONS:
        quoted = line.replace("{", "'{").replace("}", "}'")
        outside, inside = kubectl(*line.split()), kubectl.over_ssh(quoted)
        if outside != inside:  # an age has changed in between
            outside, inside = kubectl(*line.split()), kubectl.over_ssh(quoted)
        assert outside == inside, line


def test_both_kubectls_return_the_same_node_objects(kubectl: Kubectl) -> None:
    outside = json.loads(kubectl("get", "nodes", "-o", "json"))
    inside = json.loads(kubectl.over_ssh("get", "nodes", "-o", "json"))
    assert (outside["kind"], outside["items"]) == ("List", inside["items"])


def test_server_kubeconfig_works_remotely_once_its_address_is_set(kubectl: Kubectl, tmp_path: Path) -> None:
    address = kubectl.lab.env["K3S_EXISTING_NODE_IP"]
    assert kubectl.lab.shell(SERVER, "stat -c '%a %U' /etc/rancher/k3s/k3s.yaml") == "600 root\n"
    copied = kubectl.lab.shell(SERVER, "cat /etc/rancher/k3s/k3s.yaml").replace("127.0.0.1", address)
    (tmp_path / "kubeconfig").write_text(copied)
    assert kubectl("--kubeconfig", str(tmp_path / "kubeconfig"), "get", "nodes", "-o", "name").split() == [
        "node/k3s-server",
        "node/k3s-vm-pve1",
        "node/k3s-vm-pve2",
        "node/k3s-vm-pve3",
    ]


def test_every_server_answers_for_the_cluster(kubectl: Kubectl) -> None:
    address = kubectl.node(MEMBER)["status"]["addresses"][0]["address"]
    assert kubectl("--server", f"https://{address}:6443", "get", "nodes", "-o", "name") == kubectl(
        "get", "nodes", "-o", "name"
    )


def test_version_and_resources_are_reported(kubectl: Kubectl) -> None:
    assert PRESENT in kubectl("version")
    resources = [row.split() for row in kubectl("api-resources", "--no-headers").splitlines()]
    assert ["nodes", "no", "v1", "false", "Node"] in resources


def test_node_is_described(kubectl: Kubectl) -> None:
    described = kubectl("describe", "node", AGENT)
    assert "KubeletReady" in described and "svclb-traefik" in described


def test_labels_are_set_and_removed(kubectl: Kubectl) -> None:
    assert kubectl("label", "node", AGENT, "homelab/zone=a", "other=b") == f"node/{AGENT} labeled\n"
    for label in (kubectl.refused, kubectl.refused_over_ssh):
        refusal = label("label", "node", AGENT, "homelab/zone=b")
        assert "already has a value (a), and --overwrite is false" in refusal
    assert kubectl.over_ssh("label", "node", AGENT, "homelab/zone=a") == f"node/{AGENT} not labeled\n"
    kubectl.over_ssh("label", "node", AGENT, "homelab/zone=b", "other-", "--overwrite")
    labels = kubectl.node(AGENT)["metadata"]["labels"]
    assert (labels["homelab/zone"], "other" in labels) == ("b", False)


@pytest.mark.parametrize("name", ["zone", "region"])
def test_topology_label_is_reset_from_its_beta_label(kubectl: Kubectl, name: str) -> None:
    kubectl.over_ssh("label", "node", AGENT, f"failure-domain.beta.kubernetes.io/{name}=old", "--overwrite")
    kubectl.over_ssh("label", "node", AGENT, f"topology.kubernetes.io/{name}=new", "--overwrite")

    assert kubectl.node(AGENT)["metadata"]["labels"][f"topology.kubernetes.io/{name}"] == "old"


def test_annotate_and_patch_answer_as_kubectl_does(kubectl: Kubectl) -> None:
    assert kubectl.over_ssh("annotate", "node", AGENT, "a=1") == kubectl("annotate", "node", AGENT, "b=2")
    conflict = ("annotate", "node", AGENT, "a=2")
    assert kubectl.refused(*conflict).strip() in kubectl.refused_over_ssh(*conflict)

    kubectl.over_ssh("annotate", "node", AGENT, "a-")
    patch = ("patch", "node", AGENT, "-p", """'{"metadata":{"annotations":{"b":"3"}}}'""")
    assert kubectl.over_ssh(*patch) == f"node/{AGENT} patched\n"
    assert kubectl.over_ssh(*patch) == f"node/{AGENT} patched (no change)\n"
    annotations = kubectl.node(AGENT)["metadata"]["annotations"]
    assert (annotations.get("a"), annotations["b"]) == (None, "3")


def test_a_cordoned_node_takes_no_pods_until_it_is_uncordoned(kubectl: Kubectl) -> None:
    assert kubectl("cordon", AGENT) == f"node/{AGENT} cordoned\n"
    assert kubectl("cordon", AGENT) == f"node/{AGENT} already cordoned\n"
    assert kubectl("get", "node", AGENT, "--no-headers").split()[1] == "Ready,SchedulingDisabled"
    assert [taint["key"] for taint in kubectl.node(AGENT)["spec"]["taints"]] == [UNSCHEDULABLE]
    assert kubectl("uncordon", AGENT) == f"node/{AGENT} uncordoned\n"
    assert kubectl.node(AGENT)["spec"].keys() & {"taints", "unschedulable"} == set()


def pods_on(kubectl: Kubectl, node: str) -> list[str]:
    """Return the names of a node's pods, without random suffixes."""
    fields = f"spec.nodeName={node}"
    found = kubectl("get", "pods", "-n", "kube-system", "--field-selector", fields, "-o", "name")
    return sorted(name.removeprefix("pod/").rsplit("-", 2)[0] for name in found.split())


def test_drain_names_what_stands_in_its_way_and_evicts_when_it_may(kubectl: Kubectl) -> None:
    system = ["coredns", "local-path-provisioner", "metrics-server", "svclb-traefik", "traefik"]
    assert pods_on(kubectl, SERVER) == system
    said = kubectl.refused("drain", SERVER)
    assert "cannot delete DaemonSet-managed Pods (use --ignore-daemonsets to ignore): kube-system/svclb-" in said
    assert "cannot delete Pods with local storage (use --delete-emptydir-data to override): kube-system/met" in said
    assert pods_on(kubectl, SERVER) == system
    done = kubectl("drain", SERVER, "--ignore-daemonsets", "--delete-emptydir-data", "--timeout=20s")
    evicted = sorted(line.split()[0].rsplit("-", 2)[0] for line in done.splitlines() if line.startswith("pod/"))
    assert evicted == ["pod/coredns", "pod/local-path-provisioner", "pod/metrics-server", "pod/traefik"]
    assert pods_on(kubectl, SERVER) == ["svclb-traefik"]
    until(lambda: len(kubectl("get", "pods", "-n", "kube-system", "-o", "name").split()) == 8)


def test_pods_of_a_dead_node_do_not_end(kubectl: Kubectl) -> None:
    kubectl.lab.shell(AGENT, "systemctl stop k3s-agent")
    [pod] = kubectl("get", "pods", "-A", "--field-selector", f"spec.nodeName={AGENT}", "-o", "name").split()
    kubectl("delete", "-n", "kube-system", pod, "--wait=false")
    assert kubectl("get", "-n", "kube-system", pod, "--no-headers").split()[2] == "Terminating"


def test_a_pod_that_no_node_runs_is_deleted_at_once(kubectl: Kubectl) -> None:
    create(kubectl, "v1", "Pod", "web-0", spec={"containers": [{"name": "main", "image": "web"}]})
    assert kubectl("get", "pod", "web-0", "--no-headers").split()[:3] == ["web-0", "0/1", "Pending"]
    assert kubectl.over_ssh("delete", "pod", "web-0", "--timeout=1s") == 'pod "web-0" deleted\n'


def test_a_deleted_node_goes_with_its_password_and_its_member(kubectl: Kubectl) -> None:
    kubectl.lab.shell(MEMBER, "systemctl disable --now k3s")
    assert kubectl("delete", "node", MEMBER, "--timeout=20s") == f'node "{MEMBER}" deleted\n'
    assert kubectl.refused("get", "node", MEMBER) == f'Error from server (NotFound): nodes "{MEMBER}" not found\n'
    cluster = kubectl.lab.snapshot()["k3s"][0]
    assert [name.rpartition("-")[0] for name in cluster["members"]] == [SERVER, "k3s-vm-pve1"]
    until(lambda: MEMBER not in kubectl.over_ssh("get", "secrets", "-n", "kube-system"))
    assert kubectl.refused("delete", "node", MEMBER) == f'Error from server (NotFound): nodes "{MEMBER}" not found\n'
    assert kubectl("delete", "node", MEMBER, "--ignore-not-found") == ""


def test_missing_or_unsupported_resource_is_refused_by_name(kubectl: Kubectl) -> None:
    assert kubectl.refused("get", "node", "nobody") == 'Error from server (NotFound): nodes "nobody" not found\n'
    assert kubectl.refused("get", "widgets") == 'error: the server doesn\'t have a resource type "widgets"\n'
    assert "field label not supported: spec.foo" in kubectl.refused("get", "nodes", "--field-selector", "spec.foo=1")
    assert kubectl.refused("run", "x", "--image=y") == (
        "Error from server (NotImplemented): Method 'POST /api/v1/namespaces/default/pods' not implemented\n"
    )
    assert "the lab does not select by labels" in kubectl.refused("get", "nodes", "-l", "a=b")
    assert kubectl.refused_over_ssh("get", "node", "nobody") == (
        'Error from server (NotFound): nodes "nobody" not found\n'
    )
    assert kubectl.over_ssh("get", "node", "nobody", "--ignore-not-found", "-o", "json") == ""
    assert kubectl.refused_over_ssh("get", "widgets") == 'error: the server doesn\'t have a resource type "widgets"\n'
    assert kubectl.refused_over_ssh("rollout", "status") == 'error: unknown command "rollout" for "kubectl"\n'


def test_a_cluster_without_quorum_is_not_ready_and_serves_nothing(kubectl: Kubectl) -> None:
    for server in ("k3s-vm-pve1", MEMBER):
        kubectl.lab.shell(server, "systemctl stop k3s")
    # The last server restarts in a loop. Every request fails, but a restart may also cut one off halfway.
    until(lambda: re.search("|".join(ANSWERS_WITHOUT_QUORUM), kubectl.refused("get", "nodes")) is not None)
    kubectl.lab.shell(MEMBER, "systemctl start k3s")
    until(lambda: kubectl.run("get", "nodes").returncode == 0)


# --- kinds that come and go --------------------------------------------------------------------------------------


def create(kubectl: Kubectl, version: str, kind: str, name: str, **fields: object) -> str:
    """Create an object in the default namespace."""
    document = {"apiVersion": version, "kind": kind, "metadata": {"name": name}} | fields
    return kubectl.lab.shell(SERVER, f"echo '{json.dumps(document)}' | k3s kubectl create -f -")


@pytest.mark.parametrize(
    ("resource", "version", "kind"),
    [
        ("volumes.longhorn.io", "longhorn.io/v1beta2", "Volume"),
        ("replicas.longhorn.io", "longhorn.io/v1beta2", "Replica"),
        ("ingressroutes.traefik.containo.us", "traefik.containo.us/v1alpha1", "IngressRoute"),
        ("middlewares.traefik.containo.us", "traefik.containo.us/v1alpha1", "Middleware"),
    ],
)
def test_custom_kind_is_unknown_until_installed(kubectl: Kubectl, resource: str, version: str, kind: str) -> None:
    unknown = f'error: the server doesn\'t have a resource type "{resource.partition(".")[0]}"\n'
    for refused in (kubectl.refused, kubectl.refused_over_ssh):
        assert refused("get", resource, "-A", "-o", "json") == unknown
        assert refused("get", f"nodes,{resource}", "-A", "-o", "json") == unknown
    assert (
        create(kubectl, version, kind, "one", spec={"a": 1})
        == f"{kind.lower()}.{resource.partition('.')[2]}/one created\n"
    )
    for asked in (kubectl, kubectl.over_ssh):
        [found] = json.loads(asked("get", resource, "-A", "-o", "json"))["items"]
        assert (found["apiVersion"], found["kind"], found["spec"]) == (version, kind, {"a": 1})
        assert resource in asked("get", "crd", "-o", "name")
    kubectl("delete", "crd", resource)
    assert kubectl.refused_over_ssh("get", resource) == unknown


def test_workloads_are_listed_together(kubectl: Kubectl) -> None:
    for kind in ("Deployment", "StatefulSet"):
        create(kubectl, "apps/v1", kind, "web", spec={"replicas": 2}, status={"readyReplicas": 1})
    for asked in (kubectl, kubectl.over_ssh):
        found = json.loads(asked("get", "deployments,statefulsets", "-n", "default", "-o", "json"))["items"]
        assert [(one["kind"], one["status"]) for one in found] == [
            ("Deployment", {"readyReplicas": 1}),
            ("StatefulSet", {"readyReplicas": 1}),
        ]
    assert kubectl("get", "deployment", "web", "--no-headers").split()[:2] == ["web", "1/2"]
    kubectl("delete", "deployments.apps", "web")
    assert kubectl.over_ssh("get", "deploy,sts", "-o", "name") == "statefulset.apps/web\n"


@pytest.mark.parametrize(
    ("limit", "pods", "status"),
    [
        ({"minAvailable": 1}, 2, {"currentHealthy": 2, "desiredHealthy": 1, "disruptionsAllowed": 1}),
        ({"minAvailable": "50%"}, 3, {"currentHealthy": 3, "desiredHealthy": 2, "disruptionsAllowed": 1}),
        ({"maxUnavailable": 1}, 1, {"currentHealthy": 1, "desiredHealthy": 0, "disruptionsAllowed": 1}),
        ({"maxUnavailable": 0}, 2, {"currentHealthy": 2, "desiredHealthy": 2, "disruptionsAllowed": 0}),
        ({"minAvailable": 1}, 0, {"currentHealthy": 0, "desiredHealthy": 1, "disruptionsAllowed": 0}),
    ],
)
def test_disruption_budget_counts_its_pods(
    kubectl: Kubectl, limit: dict[str, object], pods: int, status: dict[str, int]
) -> None:
    running = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    for number in range(pods):
        spec = {"containers": [{"name": "main", "image": "web"}], "nodeName": AGENT}
        metadata = {"name": f"web-{number}", "labels": {"app": "web"}}
        create(kubectl, "v1", "Pod", "", metadata=metadata, spec=spec, status=running)
    create(
        kubectl, "policy/v1", "PodDisruptionBudget", "web", spec={"selector": {"matchLabels": {"app": "web"}}} | limit
    )
    assert json.loads(kubectl("get", "pdb", "web", "-o", "json"))["status"] == status | {"expectedPods": pods}


def test_k3s_has_installed_traefik_by_two_jobs_and_takes_settings_for_charts(kubectl: Kubectl) -> None:
    jobs = json.loads(kubectl("get", "jobs", "-n", "kube-system", "-o", "json"))["items"]
    assert [(one["metadata"]["name"], one["status"]["succeeded"]) for one in jobs] == [
        ("helm-install-traefik", 1),
        ("helm-install-traefik-crd", 1),
    ]
    assert json.loads(kubectl("get", "helmchartconfigs.helm.cattle.io", "-A", "-o", "json"))["items"] == []
    kubectl.lab.reset("healthy", flags="disable=traefik")
    assert kubectl.over_ssh("get", "jobs", "-A", "-o", "name") == ""


def test_api_server_says_whether_it_is_ready(kubectl: Kubectl) -> None:
    assert (kubectl("get", "--raw", "/readyz"), kubectl.over_ssh("get", "--raw", "/readyz")) == ("ok", "ok")
    assert kubectl("get", "--raw", "/api") == kubectl.over_ssh("get", "--raw", "/api")
    assert "NotFound" in kubectl.refused_over_ssh("get", "--raw", "/nothing")
    kubectl.lab.shell(MEMBER, "systemctl stop k3s")
    stopped = kubectl.lab.shell(MEMBER, "k3s kubectl get --raw /readyz 2>&1 || true")
    assert "was refused - did you specify the right host or port?" in stopped


# --- other kubeconfigs -------------------------------------------------------------------------------------------


def test_administrator_can_authenticate_with_a_token(kubectl: Kubectl) -> None:
    path = str(kubectl.lab.kubeconfig("token"))
    assert kubectl("--kubeconfig", path, "get", "nodes", "-o", "name") == kubectl("get", "nodes", "-o", "name")
    assert "logged in" in kubectl.refused("--kubeconfig", path, "--token", "another", "get", "nodes")


def test_kubeconfig_of_a_cluster_that_is_gone_does_not_trust_this_one(kubectl: Kubectl) -> None:
    path = str(kubectl.lab.kubeconfig("foreign"))
    assert "signed by unknown authority" in kubectl.refused("--kubeconfig", path, "get", "nodes")


# --- what stands in the way of a drain ---------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("kind", "said", "cure"),
    [
        ("bare", "Pods that declare no controller (use --force to override): default/web-0", "--force"),
        ("scratch", "Pods with local storage (use --delete-emptydir-data to override): default/web-0", ""),
        ("local-path", "", ""),
    ],
)
def test_drain_reports_a_blocking_pod_until_overridden(kubectl: Kubectl, kind: str, said: str, cure: str) -> None:
    kubectl.lab.fault("pod-on", node=AGENT, kind=kind)
    if said:
        assert said in kubectl.refused("drain", AGENT, "--ignore-daemonsets", "--timeout=5s")
    words = ["--ignore-daemonsets", "--delete-emptydir-data", "--timeout=20s", *([cure] if cure else [])]
    assert "pod/web-0 evicted" in kubectl("drain", AGENT, *words)


def test_eviction_is_refused_by_a_budget_until_that_is_gone(kubectl: Kubectl) -> None:
    kubectl.lab.fault("pod-on", node=AGENT, kind="budget")
    words = ("drain", AGENT, "--ignore-daemonsets", "--timeout=1s")
    for drain in (kubectl.refused, kubectl.refused_over_ssh):
        assert "Cannot evict pod as it would violate the pod's disruption budget." in drain(*words)
    assert kubectl("get", "pdb", "--no-headers").split()[:4] == ["web-0", "1", "N/A", "0"]
    kubectl("delete", "pdb", "web-0")
    assert "pod/web-0 evicted" in kubectl("drain", AGENT, "--ignore-daemonsets", "--timeout=20s")


def test_drain_times_out_on_a_stuck_pod(kubectl: Kubectl) -> None:
    kubectl.lab.fault("pod-on", node=AGENT, kind="stuck")
    assert 'waiting for pod "web-0"' in kubectl.refused("drain", AGENT, "--ignore-daemonsets", "--timeout=1s")
    assert kubectl("get", "pod", "web-0", "-o", "jsonpath={.metadata.deletionTimestamp}")


def test_volume_on_a_nodes_own_disk_names_its_node(kubectl: Kubectl) -> None:
    kubectl.lab.fault("pod-on", node=AGENT, kind="local-path", pod="db-0")
    [volume] = json.loads(kubectl("get", "pv", "-o", "json"))["items"]
    [term] = volume["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"]
    assert term["matchExpressions"] == [{"key": "kubernetes.io/hostname", "operator": "In", "values": [AGENT]}]
    assert volume["spec"]["claimRef"]["name"] == "db-0-data" and volume["spec"]["storageClassName"] == "local-path"
    fields = f"spec.nodeName={AGENT}"
    assert "pod/db-0" in kubectl("get", "pods", "--field-selector", fields, "-o", "name")
    assert "db-0-data" in kubectl.over_ssh("get", "pv,pods", "-A", "-o", "wide")


def test_pods_are_planted_only_on_nodes_and_of_known_kinds(kubectl: Kubectl) -> None:
    for options, said in (({"kind": "tree"}, "give plain"), ({"node": "nobody"}, "no Node 'nobody'")):
        with pytest.raises(UnknownChoice, match=said):
            kubectl.lab.fault("pod-on", **{"node": AGENT, **options})
    with pytest.raises(UnknownChoice, match="give foreign"):
        kubectl.lab.kubeconfig("mine")
