"""Pods with the busybox image write to a claim, serve it, and fetch it through a service."""

import json
from shlex import quote

import pytest

VOLUME = {"name": "data", "persistentVolumeClaim": {"claimName": "data"}}
CLAIM = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Mi"}}}


def create(lab, version, kind, name, spec):
    document = {"apiVersion": version, "kind": kind, "metadata": {"name": name}, "spec": spec}
    lab.shell("k3s-server", f"echo {quote(json.dumps(document))} | kubectl create -f -")


def pod_spec(*command):
    mounts = [{"name": "data", "mountPath": "/data"}]
    container = {"name": "main", "image": "busybox", "command": command, "volumeMounts": mounts}
    return {"containers": [container], "volumes": [VOLUME]}


def run(lab, name, *command):
    """Return the exit code and the message of a pod's latest attempt."""
    create(lab, "v1", "Pod", name, pod_spec(*command))
    pod = json.loads(lab.shell("k3s-server", f"sleep 30; kubectl get pod {name} -o json"))
    ended = pod["status"]["containerStatuses"][0]["state"]["terminated"]
    return ended["exitCode"], ended["message"]


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("http://web/text", (0, "hello\nagain\n")),
        ("http://web/other", (1, "wget: server returned error: HTTP/1.1 404 Not Found")),
        ("http://other/text", (1, "wget: bad address 'other'")),
    ],
)
def test_service_answers_with_the_file_on_the_nodes_disk(lab, url, expected):
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": pod_spec("httpd", "-f", "-h", "/data")}
    create(lab, "v1", "PersistentVolumeClaim", "data", CLAIM)
    assert run(lab, "writer", "sh", "-c", "echo hello > /data/text && sync") == (0, "")
    create(lab, "apps/v1", "Deployment", "web", {"selector": {"matchLabels": labels}, "template": template})
    create(lab, "v1", "Service", "web", {"selector": labels, "ports": [{"port": 80}]})
    lab.wait_until(lambda: "web-" in lab.shell("k3s-server", "kubectl get pods -o name"))
    folder = lab.shell("k3s-server", "ls /var/lib/rancher/k3s/storage").strip()
    lab.shell("k3s-server", f"echo again >> /var/lib/rancher/k3s/storage/{folder}/text")

    assert run(lab, "reader", "wget", "-O", "/dev/termination-log", url) == expected


def test_other_command_is_rejected_by_name(lab):
    create(lab, "v1", "PersistentVolumeClaim", "data", CLAIM)

    assert run(lab, "other", "date") == (1, "the emulator's busybox cannot run ['date']")
