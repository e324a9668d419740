"""Runs etcd, kube-apiserver, kube-controller-manager and kube-scheduler on 127.0.0.1."""

from __future__ import annotations

import json
import secrets
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

import urllib3

from real_kubernetes.waiting import PATIENCE_S, wait_for

Document = dict[str, Any]
API_PORT = 16443
API_URL = f"https://127.0.0.1:{API_PORT}"
ETCD_URL = "http://127.0.0.1:12379"
ETCD_PEER_URL = "http://127.0.0.1:12380"
MERGE_PATCH = "application/merge-patch+json"
STRATEGIC_PATCH = "application/strategic-merge-patch+json"


class ApiError(Exception):
    """The API server answered with an error."""

    def __init__(self, status: int, body: str) -> None:
        super().__init__(f"{status}: {body}")
        self.status = status
        self.body = body


class ControlPlane:
    """A context manager that runs etcd and the API server. Their data and logs are in `directory`."""

    def __init__(self, programs: Path, directory: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.kubectl_cache = directory / ".kube"
        self._programs = programs
        self._token = secrets.token_hex(16)
        self._key = directory / "key.pem"
        self._certificate = directory / "certificate.pem"
        self._kubeconfig = directory / "kubeconfig"
        self._pool = urllib3.PoolManager(ca_certs=str(self._certificate), retries=False, timeout=PATIENCE_S, maxsize=4)

    def __enter__(self) -> Self:
        try:
            self._write_credentials()
            self._start_etcd()
            self._start_api_server()
            wait_for(lambda: self._serves("/readyz"))
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self._pool.clear()
        for process in reversed(self.processes.values()):
            process.kill()
            process.wait()

    def start_controllers(self, node_grace_s: int) -> None:
        """Start the controller manager and the scheduler. A silent Node stays Ready for `node_grace_s`."""
        common = [f"--kubeconfig={self._kubeconfig}", "--leader-elect=false", "--secure-port=0"]
        self._start(
            "kube-controller-manager",
            *common,
            f"--service-account-private-key-file={self._key}",
            f"--root-ca-file={self._certificate}",
            f"--node-monitor-grace-period={node_grace_s}s",
            f"--node-startup-grace-period={node_grace_s}s",
            "--pvclaimbinder-sync-period=2s",
            f"--flex-volume-plugin-dir={self.directory / 'flex'}",
        )
        # If the scheduler misses the event that unblocks a pod, it tries again only after five minutes by default.
        self._start("kube-scheduler", *common, "--pod-max-in-unschedulable-pods-duration=5s")
        self.wait_for_namespace("default")

    def wait_for_namespace(self, name: str) -> None:
        """Wait until the namespace has its service account, without which it accepts no pods."""
        wait_for(lambda: self._serves(f"/api/v1/namespaces/{name}/serviceaccounts/default"))

    def request(
        self, method: str, path: str, body: Document | None = None, content_type: str = "application/json"
    ) -> Document:
        """Send a request as an administrator, and return the response. Raises ApiError."""
        return json.loads(self._send(method, path, body, content_type))

    def items(self, path: str) -> list[Document]:
        return self.request("GET", path)["items"]

    def kubectl(self, arguments: Sequence[str], stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
        environment = {"HOME": str(self.directory), "KUBECONFIG": str(self._kubeconfig)}
        command = [self._programs / "kubectl", *arguments]
        return subprocess.run(command, input=stdin, capture_output=True, env=environment, timeout=2 * PATIENCE_S)

    def write_kubeconfig(self, token: str) -> None:
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "current-context": "test",
            "clusters": [
                {"name": "test", "cluster": {"server": API_URL, "certificate-authority": str(self._certificate)}}
            ],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
        }
        self._kubeconfig.write_text(json.dumps(config))

    def _send(self, method: str, path: str, body: Document | None = None, content_type: str = "") -> str:
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        data = None if body is None else json.dumps(body)
        response = self._pool.request(method, API_URL + path, body=data, headers=headers)
        if response.status >= 300:
            raise ApiError(response.status, response.data.decode())
        return response.data.decode()

    def _serves(self, path: str) -> bool:
        """Check whether the path can be read. Fail with a program's log if that program has exited."""
        for program, process in self.processes.items():
            assert process.poll() is None, (self.directory / f"{program}.log").read_text()[-2000:]
        try:
            self._send("GET", path)
        except (ApiError, urllib3.exceptions.HTTPError):
            return False
        return True

    def _write_credentials(self) -> None:
        options = "-x509 -newkey rsa:2048 -nodes -days 2 -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
        command = ["openssl", "req", *options.split(), "-keyout", self._key, "-out", self._certificate]
        subprocess.run(command, check=True, capture_output=True)
        (self.directory / "tokens.csv").write_text(f"{self._token},admin,admin,system:masters\n")
        self.write_kubeconfig(self._token)

    def _start_etcd(self) -> None:
        self._start(
            "etcd",
            f"--data-dir={self.directory / 'etcd'}",
            "--unsafe-no-fsync",
            f"--listen-client-urls={ETCD_URL}",
            f"--advertise-client-urls={ETCD_URL}",
            f"--listen-peer-urls={ETCD_PEER_URL}",
            f"--initial-advertise-peer-urls={ETCD_PEER_URL}",
            f"--initial-cluster=default={ETCD_PEER_URL}",
        )
        wait_for(_is_etcd_healthy)  # the API server would wait for only 20 s

    def _start_api_server(self) -> None:
        self._start(
            "kube-apiserver",
            f"--etcd-servers={ETCD_URL}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            f"--secure-port={API_PORT}",
            "--endpoint-reconciler-type=none",
            f"--cert-dir={self.directory}",
            f"--tls-cert-file={self._certificate}",
            f"--tls-private-key-file={self._key}",
            f"--token-auth-file={self.directory / 'tokens.csv'}",
            f"--service-account-key-file={self._key}",
            f"--service-account-signing-key-file={self._key}",
            "--service-account-issuer=test",
            "--service-cluster-ip-range=10.43.0.0/16",
        )

    def _start(self, program: str, *options: str) -> None:
        with (self.directory / f"{program}.log").open("w") as log:
            command = [self._programs / program, *options]
            self.processes[program] = subprocess.Popen(command, stdout=log, stderr=log, env={})


def _is_etcd_healthy() -> bool:
    try:
        return urllib3.request("GET", f"{ETCD_URL}/health", retries=False, timeout=PATIENCE_S).status == 200
    except urllib3.exceptions.HTTPError:
        return False
