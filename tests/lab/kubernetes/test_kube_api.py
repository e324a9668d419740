"""The Kubernetes API over HTTPS: credentials, errors, tables and Node updates."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import requests
import yaml

from pvelab.lab import Lab

NODE = "/api/v1/nodes/k3s-server"
STRATEGIC, MERGE, JSON = (f"application/{kind}+json" for kind in ("strategic-merge-patch", "merge-patch", "json-patch"))
PATIENCE_S = 5.0


class Client:
    """An HTTPS client for the external server, with a client certificate."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self.lab = lab
        self.folder = folder
        self.base = f"https://{lab.env['K3S_EXISTING_NODE_IP']}:6443"
        self.session = requests.Session()
        self.session.trust_env = False
        config = yaml.safe_load(Path(lab.env["KUBECONFIG"]).read_text())
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        self.session.verify = self.keep("ca", cluster["certificate-authority-data"])
        self.show(user["client-certificate-data"], user["client-key-data"])

    def keep(self, name: str, data: str) -> str:
        """Write embedded data from a kubeconfig to a file."""
        path = self.folder / name
        path.write_bytes(base64.b64decode(data))
        return str(path)

    def show(self, certificate: str, key: str) -> None:
        """Switch to another client certificate."""
        self.session.close()
        self.session.cert = (self.keep("client.pem", certificate), self.keep("client.key", key))

    def ask(self, method: str, path: str, **options: Any) -> requests.Response:
        """Send a request."""
        return self.session.request(method, f"{self.base}{path}", timeout=PATIENCE_S, **options)

    def get(self, path: str, **headers: str) -> Any:
        """The JSON of a GET that succeeds."""
        answer = self.ask("GET", path, headers=headers)
        assert answer.status_code == 200, answer.text
        return answer.json()

    def patch(self, kind: str, patch: Any, path: str = NODE) -> requests.Response:
        """Send a patch."""
        return self.ask("PATCH", path, headers={"Content-Type": kind}, data=json.dumps(patch))


@pytest.fixture
def client(lab: Lab, tmp_path: Path) -> Iterator[Client]:
    made = Client(lab, tmp_path)
    yield made
    made.session.close()


def status(answer: requests.Response) -> tuple[int, str, str]:
    """Code, reason and message of a Status."""
    document = answer.json()
    assert (document["kind"], document["status"], document["code"]) == ("Status", "Failure", answer.status_code)
    return answer.status_code, document["reason"], document["message"]


def test_without_a_certificate_only_the_supervisors_paths_answer(client: Client) -> None:
    client.session.cert = None
    assert client.ask("GET", "/ping").text == "pong"
    assert client.ask("GET", "/cacerts").text.startswith("-----BEGIN CERTIFICATE")
    for path in ("/version", "/readyz", "/api", "/api/v1/nodes", "/nothing"):
        assert status(client.ask("GET", path)) == (401, "Unauthorized", "Unauthorized")
    token = {"Authorization": "Bearer nonsense"}
    assert client.ask("GET", "/version", headers=token).status_code == 401


def test_table_is_returned_if_the_client_prefers_it(client: Client) -> None:
    accept = "application/json;as=Table;v=v1;g=meta.k8s.io,application/json"
    table = client.get("/api/v1/nodes", Accept=accept)
    assert table["kind"] == "Table"
    assert [column["name"] for column in table["columnDefinitions"]][:5] == [
        "Name",
        "Status",
        "Roles",
        "Age",
        "Version",
    ]
    assert table["rows"][0]["cells"][:2] == ["k3s-server", "Ready"]
    assert table["rows"][0]["object"]["kind"] == "PartialObjectMetadata"
    listed = client.get("/api/v1/nodes", Accept="application/json")
    assert (listed["kind"], listed["items"][0]["metadata"]["name"]) == ("NodeList", "k3s-server")


def test_missing_object_returns_not_found(client: Client) -> None:
    assert status(client.ask("GET", "/api/v1/nodes/nobody")) == (404, "NotFound", 'nodes "nobody" not found')
    assert status(client.ask("GET", "/apis/apps/v1/namespaces/default/daemonsets/x"))[2] == (
        'daemonsets.apps "x" not found'
    )
    for path in (
        "/api/v1/widgets",
        "/apis/apps/v1/nodes",
        "/nothing",
        "/api/v1/nodes/k3s-server/proxy",
    ):
        assert status(client.ask("GET", path)) == (
            404,
            "NotFound",
            "the server could not find the requested resource",
        )


def test_what_the_emulator_does_not_do_is_refused_by_name(client: Client) -> None:
    for method, path in (
        ("POST", "/api/v1/nodes"),
        ("DELETE", "/api/v1/nodes"),
        ("PUT", "/api/v1/nodes/k3s-server"),
        ("GET", "/api/v1/namespaces/kube-system/pods/x/eviction"),
    ):
        refused = status(client.ask(method, path))
        assert refused == (501, "NotImplemented", f"Method '{method} {path}' not implemented")


@pytest.mark.parametrize(
    ("kind", "change", "code"),
    [
        (MERGE, {"metadata": {"labels": {"a": "b"}}}, 200),
        (STRATEGIC, {"spec": {"unschedulable": True}}, 200),
        (MERGE, {"metadata": {"finalizers": None}}, 501),
        (JSON, [{"op": "remove", "path": "/spec"}], 501),
        (MERGE, ["spec"], 400),
    ],
)
def test_node_accepts_only_label_and_cordon_changes(client: Client, kind: str, change: Any, code: int) -> None:
    assert client.patch(kind, change).status_code == code
    assert client.get(NODE)["spec"].get("unschedulable", False) == (kind == STRATEGIC)


def test_an_eviction_asks_the_disruption_budget(client: Client) -> None:
    client.lab.fault("pod-on", node="k3s-server", kind="budget")
    path = "/api/v1/namespaces/default/pods/web-0"
    assert status(client.ask("POST", f"{path}/eviction", json={}))[:2] == (429, "TooManyRequests")
    budget = "/apis/policy/v1/namespaces/default/poddisruptionbudgets/web-0"
    assert client.ask("DELETE", budget).json()["status"] == "Success"
    assert client.ask("POST", f"{path}/eviction", json={}).json()["status"] == "Success"
    assert client.get(path)["metadata"]["deletionGracePeriodSeconds"] == 30
    client.lab.shell("k3s-server", "sleep 5")
    assert client.ask("GET", path).status_code == 404


def test_requests_are_recorded_and_only_changes_count_as_writes(client: Client) -> None:
    client.get(NODE)
    client.patch(MERGE, {"metadata": {"labels": {"a": "b"}}})
    seen = [(one.via, one.node, one.what, one.is_write, one.status) for one in client.lab.requests]
    assert seen == [
        ("kubernetes", "k3s-server", f"GET {NODE}", False, 200),
        ("kubernetes", "k3s-server", f"PATCH {NODE}", True, 200),
    ]
