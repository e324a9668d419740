"""Reaching the Kubernetes API from this machine, with a restricted user or without a route."""

import base64
import json
from pathlib import Path

import pytest

from homelab.clients import kubeconfig, kubernetes
from homelab.clients.kubeconfig import Credentials
from homelab.errors import Refused, Unreachable
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.cluster.admin_kubeconfig import fetch_admin_access
from homelab.k3s_manager.cluster.api_reader import NODES
from support.fake_shell import done
from unit.k3s_machines import CA, Cluster


def serve_api(monkeypatch, get):
    monkeypatch.setattr(kubernetes.KubernetesApi, "__init__", lambda *_: None)
    monkeypatch.setattr(kubernetes.KubernetesApi, "get", staticmethod(get))


@pytest.mark.parametrize(("status", "uses_ssh"), [(403, False), (500, True)])
def test_user_who_may_only_list_nodes_needs_no_ssh_but_a_failing_api_does(
    tmp_path, monkeypatch, capsys, status, uses_ssh
):
    cluster = Cluster()

    def get(url, path):
        if path != NODES:
            raise Refused(f"Kubernetes API {url}", f"it answered {status}", status=status)
        return json.dumps({"items": [machine.as_node() for machine in cluster.machines]})

    serve_api(monkeypatch, get)
    monkeypatch.setattr(kubeconfig, "read_credentials", lambda *_: Credentials(Path("kubeconfig"), CA))

    facts = K3sManager(cluster.open_context(tmp_path)).observe()

    assert [node.name for node in facts.nodes] == ["server", "agent"]
    assert bool(cluster.server.commands) is uses_ssh
    assert "over SSH instead" not in capsys.readouterr().err  # if the server is unwell, a cause says so


def test_server_that_has_timed_out_is_not_asked_again_while_the_next_one_responds(tmp_path, monkeypatch):
    cluster, asked = Cluster(), []

    def get(url, path):
        asked.append(url)
        if "192.0.2.99" in url:
            raise Unreachable(f"Kubernetes API {url}", "the server does not respond")
        nodes = [machine.as_node() for machine in cluster.machines]
        return json.dumps({"items": nodes} if path == NODES else {"metadata": {"uid": ""}})

    serve_api(monkeypatch, get)
    monkeypatch.setattr(kubeconfig, "read_credentials", lambda *_: Credentials(Path("kubeconfig"), CA))
    k3s = K3sManager(cluster.open_context(tmp_path, existing_servers=("192.0.2.99", cluster.server.machine.host)))

    assert [len(k3s.observe().nodes) for _ in range(3)] == [2, 2, 2]
    assert (sum("192.0.2.99" in url for url in asked), cluster.server.commands) == (1, [])


def test_kubeconfig_gets_the_preferred_url_and_a_warning_if_no_url_responds(tmp_path, monkeypatch):
    def get(url, _path):
        raise Unreachable(f"Kubernetes API {url}", "the server does not respond", "Check its address.")

    serve_api(monkeypatch, get)
    authority = {"certificate-authority-data": base64.b64encode(CA.encode()).decode()}
    admin = {
        "clusters": [{"name": "default", "cluster": authority}],
        "users": [{"name": "default", "user": {"token": "admin-token"}}],
    }
    cluster = Cluster()
    cluster.server.answers["k3s.yaml"] = done(json.dumps(admin))
    context = cluster.open_context(tmp_path, server_url="https://k3s.example:6443")

    text, url = fetch_admin_access(context, K3sManager(context).servers)

    assert (json.loads(text.reveal()), url) == (admin, "https://k3s.example:6443")
    (warning,) = (one.problem for one in context.report.run_warnings)
    assert warning.what == "the Kubernetes API is not reachable from this machine"
    assert url in warning.why
