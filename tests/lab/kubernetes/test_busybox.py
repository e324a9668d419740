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


def list_pods(lab):
    """Return the phase of each pod by its UID, after its controller and its kubelet have had time."""
    pods = json.loads(lab.shell("k3s-server", "sleep 15; " * 10 + "kubectl get pods -o json"))["items"]
    return {pod["metadata"]["uid"]: pod["status"]["phase"] for pod in pods}


def install_app(lab):
    """Create a Deployment and its claim, and return the directory of its volume."""
    labels = {"app": "web"}
    template = {"metadata": {"labels": labels}, "spec": pod_spec("httpd", "-f", "-h", "/data")}
    create(lab, "v1", "PersistentVolumeClaim", "data", CLAIM)
    create(lab, "apps/v1", "Deployment", "web", {"selector": {"matchLabels": labels}, "template": template})
    assert list(list_pods(lab).values()) == ["Running"]
    (volume,) = json.loads(lab.shell("k3s-server", "kubectl get persistentvolumes -o json"))["items"]
    return volume["spec"]["local"]["path"]


def test_successor_of_a_deleted_pod_waits_for_the_directory_of_its_local_volume(lab):
    path = install_app(lab)
    assert path.endswith("_default_data") and lab.shell("k3s-server", f"stat -c %a {path}") == "777\n"

    lab.shell("k3s-server", f"mv -T {path} /root/away; kubectl get pods -o name | xargs -r kubectl delete --wait=false")
    assert list(list_pods(lab).values()) == ["Pending"]
    assert "FailedMount" in lab.shell("k3s-server", "kubectl get events -o json")

    lab.shell("k3s-server", f"mv -T /root/away {path}")
    assert list(list_pods(lab).values()) == ["Running"]


@pytest.mark.parametrize(("policy", "is_kept"), [("Delete", False), ("Retain", True)])
def test_directory_goes_with_its_claim_once_no_pod_uses_it(lab, policy, is_kept):
    path = install_app(lab)
    patch = quote(json.dumps({"spec": {"persistentVolumeReclaimPolicy": policy}}))
    volume = lab.shell("k3s-server", "kubectl get persistentvolumes -o name").strip()
    lab.shell("k3s-server", f"kubectl patch {volume} --type=merge --patch={patch}; touch {path}/file")

    lab.shell("k3s-server", "kubectl delete persistentvolumeclaim data; sleep 20")
    assert lab.shell("k3s-server", f"ls {path}") == "file\n"

    lab.shell("k3s-server", "kubectl delete deployment web")
    assert list_pods(lab) == {}
    assert bool(lab.shell("k3s-server", f"ls {path} || true")) == is_kept
    assert bool(lab.shell("k3s-server", "kubectl get persistentvolumes -o name")) == is_kept


@pytest.mark.parametrize(("kind", "successors"), [("plain", 1), ("local-path", 1), ("bare", 0)])
def test_deleted_pod_of_a_fault_gets_a_successor_from_its_controller(lab, kind, successors):
    lab.fault("pod-on", node="k3s-server", kind=kind)
    (first,) = list_pods(lab)

    lab.shell("k3s-server", "kubectl delete pod web-0 -n default --ignore-not-found")

    pods = list_pods(lab)
    assert first not in pods and list(pods.values()) == ["Running"] * successors
