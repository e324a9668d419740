"""Runs three commands of the busybox image, on the real files of a pod's volumes. Any other command fails.

    sh -c 'echo WORD > FILE && sync'
    wget -O /dev/termination-log http://SERVICE/PATH
    httpd -f -h FOLDER      (it only answers that wget)

A pod restarts until it succeeds, as with restartPolicy OnFailure. wget ignores faults of the pod network.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from pvelab.kubernetes import kube_containers, kube_local_path, kube_pods, kube_scheduler
from pvelab.kubernetes.kube_objects import Document, KubeError, value_at

if TYPE_CHECKING:
    from pvelab.k3s.cluster import Cluster
    from pvelab.shell.files import FileSystem

START_S = 3.0
RESTART_S = 10.0
_ECHO = re.compile(r"echo (\w+) > (/\S+) && sync")


class Failed(Exception):
    """A command exits with 1 and this message."""


def command_of(pod: Document | None) -> list[str]:
    """Return the command of a pod or a pod template, or nothing unless its image is busybox."""
    container = (value_at(pod, "spec.containers") or [{}])[0]
    return list(container.get("command", ())) if "busybox" in container.get("image", "") else []


def run_until_success(cluster: Cluster, name: str, namespace: str) -> None:
    """Schedule a new pod, give it its volumes, and run its command until that succeeds or the pod is gone."""

    def attempt() -> None:
        pod = cluster.store.find("pods", name, namespace)
        if pod and not _try_once(cluster, pod):
            cluster.timer.after(RESTART_S, attempt)

    cluster.timer.after(START_S, attempt)


def _try_once(cluster: Cluster, pod: Document) -> bool:
    node = kube_scheduler.choose_node(cluster.store, pod)
    running = cluster.kubelets.get(node["metadata"]["name"]) if node else None
    if node is None or running is None:
        return False
    trouble = running.kubelet.container_trouble
    kube_pods.run_on(pod, node, cluster.timer.now(), trouble)
    status = pod["status"]
    if not trouble:
        try:
            kube_local_path.provision(cluster, pod, node["metadata"]["name"])
            state = {"terminated": {"exitCode": 0, "reason": "Completed", "message": _run(cluster, pod)}}
            status["phase"] = "Succeeded"
        except (Failed, KubeError, OSError) as error:
            state = {"terminated": {"exitCode": 1, "reason": "Error", "message": str(error)}}
        status["conditions"] = [{"type": "Ready", "status": "False"}]
        status["containerStatuses"][0].update(ready=False, state=state)
    name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
    cluster.store.change("pods", name, lambda held: held.update(spec=pod["spec"], status=status), namespace)
    return kube_pods.is_finished(pod)


def _run(cluster: Cluster, pod: Document) -> str:
    """Run the pod's command, and return its termination message. Raises Failed or OSError."""
    match command_of(pod):
        case ["sh", "-c", line] if echo := _ECHO.fullmatch(line):
            files, path = _locate(cluster, pod, echo[2])
            files.provide(path, f"{echo[1]}\n".encode())
            return ""
        case ["wget", "-O", "/dev/termination-log", url]:
            return _fetch(cluster, pod["metadata"]["namespace"], url)
        case command:
            raise Failed(f"the emulator's busybox cannot run {command}")


def _fetch(cluster: Cluster, namespace: str, url: str) -> str:
    parts = urlsplit(url)
    service = cluster.store.find("services", parts.netloc, namespace)
    if service is None:
        raise Failed(f"wget: bad address '{parts.netloc}'")
    for pod in cluster.store.list("pods", namespace, "status.phase=Running"):
        is_selected = service["spec"]["selector"].items() <= (pod["metadata"].get("labels") or {}).items()
        match command_of(pod):
            case ["httpd", "-f", "-h", folder] if is_selected and pod["spec"]["nodeName"] in cluster.kubelets:
                files, path = _locate(cluster, pod, folder + parts.path)
                if not files.is_file(path):
                    raise Failed("wget: server returned error: HTTP/1.1 404 Not Found")
                return files.read(path).decode()
    raise Failed("wget: can't connect to remote host: Connection refused")


def _locate(cluster: Cluster, pod: Document, path: str) -> tuple[FileSystem, str]:
    """Return where a file in one of the pod's volumes is on its node. Raises Failed for any other file."""
    for mount in kube_containers.list_mounts(cluster.store, pod, pod["spec"]["containers"][0]):
        if mount["type"] == "bind" and path.startswith(f"{mount['destination']}/"):
            files = cluster.kubelets[pod["spec"]["nodeName"]].kubelet.files
            assert files is not None
            return files, mount["source"] + path.removeprefix(mount["destination"])
    raise Failed(f"{path} is not in a volume, and the emulator's containers have no other files")
