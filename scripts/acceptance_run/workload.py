"""A file in a volume on the agent, a web server that serves it, and a pod on the server that fetches it."""

import json
import re
import secrets
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from acceptance_run.driver import CommandFailed, Driver
from homelab.errors import Failed
from homelab.runtime.clock import Backoff, Wait, wait_for, wait_while

Document = dict[str, Any]
NAME = "diary"
"""The name of the claim, the deployment and the service."""
FOLDER = "/diary"
TIMEOUT_S = 600
"""A node has to pull the image, and the kubelet waits for up to five minutes before it restarts a container."""
PACE = Backoff(first_s=5, longest_s=15)


@dataclass
class Workload:
    """The pods use the image with which k3s itself creates volumes, so they need no other registry."""

    driver: Driver
    server: str
    agent: str
    _text: str = field(default_factory=lambda: secrets.token_hex(16))
    _image: str = ""

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        """Run kubectl on the server, and return its output. Raises Failed."""
        return self.driver.ssh(self.server, "k3s", "kubectl", *arguments, stdin=stdin)

    def list_node_infos(self) -> list[Document]:
        """Return what each node reports about its software."""
        return [node["status"]["nodeInfo"] for node in json.loads(self.kubectl("get", "nodes", "-o", "json"))["items"]]

    def write(self) -> None:
        """Write the file from a pod that runs once, so that nothing can write it again. Then serve the volume."""
        helper = self._wait_for("configmap/local-path-config", bool, "kube-system")["data"].get("helperPod.yaml", "")
        image = re.search(r'image: "?([^"\s]+)', helper)
        if image is None:
            raise Failed("cannot find k3s' busybox image", "the ConfigMap local-path-config names no image")
        self._image = image[1]
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}
        self._create(_build("v1", "PersistentVolumeClaim", NAME, claim))
        self._run_pod("writer", self.agent, "sh", "-c", f"echo {self._text} > {FOLDER}/text && sync")
        labels = {"app": NAME}
        spec = self._build_pod_spec(self.agent, "httpd", "-f", "-h", FOLDER)
        deployment = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": spec}}
        self._create(
            _build("apps/v1", "Deployment", NAME, deployment),
            _build("v1", "Service", NAME, {"selector": labels, "ports": [{"port": 80}]}),
        )
        self._wait_for(f"deployment/{NAME}", lambda found: found.get("status", {}).get("readyReplicas"))

    def read(self) -> None:
        """Fetch the file by the service's name from the other node. Raises Failed unless it is intact."""
        pod = self._run_pod("reader", self.server, "wget", "-O", "/dev/termination-log", f"http://{NAME}/text")
        text = pod["status"]["containerStatuses"][0]["state"]["terminated"].get("message", "").strip()
        if text != self._text:
            raise Failed("the file in the volume has changed", f"it has {text!r} instead of {self._text!r}")

    def check_system_pods(self) -> None:
        """Wait until the components of k3s, such as Traefik, are ready. Raises TimedOut, which names the others."""

        def describe_unready() -> str:
            try:
                pods = json.loads(self.kubectl("get", "pods", "-n", "kube-system", "-o", "json"))["items"]
            except CommandFailed:
                return "kubectl cannot read them"
            active = [pod for pod in pods if pod["status"]["phase"] not in ("Succeeded", "Failed")]
            unready = [f"{pod['metadata']['name']} {_describe(pod)}" for pod in active if not _is_ready(pod)]
            return ", ".join(unready) if active else "no pod is running"

        wait_while(
            describe_unready, Wait("waiting for the pods in kube-system", TIMEOUT_S, self.driver.clock, pace=PACE)
        )

    def _run_pod(self, name: str, node: str, *command: str) -> Document:
        """Run a command until it succeeds, and return its finished pod."""
        self._create(_build("v1", "Pod", name, self._build_pod_spec(node, *command) | {"restartPolicy": "OnFailure"}))
        return self._wait_for(f"pod/{name}", lambda pod: pod["status"]["phase"] == "Succeeded")

    def _build_pod_spec(self, node: str, *command: str) -> Document:
        container: Document = {"name": "main", "image": self._image, "command": command}
        spec: Document = {
            "nodeSelector": {"kubernetes.io/hostname": node},
            "terminationGracePeriodSeconds": 1,
            "containers": [container],
        }
        if node == self.agent:
            container["volumeMounts"] = [{"name": NAME, "mountPath": FOLDER}]
            spec["volumes"] = [{"name": NAME, "persistentVolumeClaim": {"claimName": NAME}}]
        return spec

    def _create(self, *documents: Document) -> None:
        self.kubectl("create", "-f", "-", stdin="\n---\n".join(map(json.dumps, documents)))

    def _wait_for(self, name: str, is_done: Callable[[Document], object], namespace: str = "default") -> Document:
        """Return the object once it exists and `is_done` accepts it. Raises TimedOut."""

        def get() -> Document:
            try:
                return dict(json.loads(self.kubectl("get", name, "-n", namespace, "-o", "json")))
            except CommandFailed:
                return {}

        wait = Wait(f"waiting for {name}", TIMEOUT_S, self.driver.clock, pace=PACE)
        return wait_for(get, lambda found: bool(found and is_done(found)), wait, _describe)


def _build(api_version: str, kind: str, name: str, spec: Document) -> Document:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, "spec": spec}


def _is_ready(pod: Document) -> bool:
    return any((one["type"], one["status"]) == ("Ready", "True") for one in pod["status"].get("conditions", ()))


def _describe(found: Document) -> str:
    if not found:
        return "kubectl cannot read it"
    status = found.get("status", {})
    return json.dumps([container["state"] for container in status.get("containerStatuses", ())] or status)
