"""A first app, made with the kubectl on PATH: its pods, and the addresses that k3s's ServiceLB gives it."""

import json
import os
import shutil
import subprocess

import pytest

pytestmark = pytest.mark.skipif(shutil.which("kubectl") is None, reason="kubectl is not installed")


@pytest.fixture
def kubectl(lab, tmp_path):
    """Runs it with the words of a line; returns what it prints."""

    def run(line):
        environment = {"PATH": os.environ["PATH"], "HOME": str(tmp_path), "KUBECONFIG": lab.env["KUBECONFIG"]}
        done = subprocess.run(["kubectl", *line.split()], env=environment, capture_output=True, text=True, timeout=60)
        return done.stdout + done.stderr

    return run


def pods(lab):
    return json.loads(lab.shell("k3s-server", "kubectl get pods -o json"))["items"]


def test_deployment_gets_its_pods_after_a_delay_and_deleting_it_removes_them(lab, kubectl):
    assert kubectl("create deployment web --image=nginx --replicas=2") == "deployment.apps/web created\n"
    assert pods(lab) == []
    assert 'deployments.apps "web" already exists' in kubectl("create deployment web --image=nginx")

    lab.wait_until(lambda: len(pods(lab)) == 2)

    assert {(pod["metadata"]["labels"]["app"], pod["spec"]["containers"][0]["image"]) for pod in pods(lab)} == {
        ("web", "nginx")
    }
    assert kubectl("rollout status deployment web") == 'deployment "web" successfully rolled out\n'
    kubectl("delete deployment web")
    lab.wait_until(lambda: pods(lab) == [])


def test_load_balancer_gets_the_nodes_addresses_unless_traefik_or_another_one_has_its_port(lab, kubectl):
    kubectl("create deployment web --image=nginx")
    for name, port in (("a", 8080), ("b", 80), ("c", 8080)):
        exposed = kubectl(f"expose deployment web --name={name} --type=LoadBalancer --port={port}")
        assert exposed == f"service/{name} exposed\n"
    kubectl("expose deployment web --name=d --port=9090")
    lab.wait_until(lambda: "ingress" in lab.shell("k3s-server", "kubectl get service a -o json"))

    titles, *rows = map(str.split, kubectl("get services").splitlines())

    assert titles == ["NAME", "TYPE", "CLUSTER-IP", "EXTERNAL-IP", "PORT(S)", "AGE"]
    assert [row[3] for row in rows] == [lab.k3s_servers["k3s-server"], "<pending>", "<pending>", "<none>"]
