"""Gives a cluster volumes of other kinds than k3s' own."""

import json
import shlex

LONGHORN = {"csi": {"driver": "driver.longhorn.io", "volumeHandle": "pvc"}}


def create(lab, document, server="k3s-vm-pve1"):
    lab.shell(server, f"echo {shlex.quote(json.dumps(document))} | k3s kubectl create -f -")


def pin(*nodes):
    """Return the part of a volume's spec that allows only these nodes."""
    term = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": list(nodes)}]}
    return {"nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}}


def add_volume(lab, claim, source):
    """Create a bound volume for default/CLAIM. `source` has the remaining fields of its spec."""
    spec = {
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "5Gi"},
        "claimRef": {"kind": "PersistentVolumeClaim", "namespace": "default", "name": claim},
    }
    volume = {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": f"pvc-{claim}"}}
    create(lab, volume | {"spec": spec | source, "status": {"phase": "Bound"}})


def describe_pod(node, source, *, is_read_only=False):
    """Return the spec of a pod on this node that mounts one volume."""
    mount = {"name": "data", "mountPath": "/data", "readOnly": is_read_only}
    container = {"name": "main", "image": "app", "volumeMounts": [mount]}
    return {"nodeName": node, "containers": [container], "volumes": [{"name": "data", **source}]}


def add_pod(lab, name, spec):
    create(lab, {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "default"}, "spec": spec})


def add_cron_job(lab, name, pod_spec):
    spec = {"schedule": "@daily", "jobTemplate": {"spec": {"template": {"spec": pod_spec}}}}
    metadata = {"name": name, "namespace": "default"}
    create(lab, {"apiVersion": "batch/v1", "kind": "CronJob", "metadata": metadata, "spec": spec})
