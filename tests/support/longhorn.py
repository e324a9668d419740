"""Longhorn's objects for the volume `photos`. Nothing emulates its controllers."""

REPLICAS = "/var/lib/longhorn/replicas"
PERSISTENT_VOLUME = {"spec": {"csi": {"driver": "driver.longhorn.io"}}}
EARLIER = "2026-01-01T00:00:00Z"


def volume(robustness="healthy", scheduled="True", wanted=3):
    status = {"state": "attached", "robustness": robustness, "conditions": [{"type": "Scheduled", "status": scheduled}]}
    status["kubernetesStatus"] = {"namespace": "apps", "pvcName": "photos"}
    return _document("Volume", "pvc-1", spec={"numberOfReplicas": wanted}, status=status)


def replica(node, **changes):
    spec = {"volumeName": "pvc-1", "nodeID": node, "healthyAt": EARLIER, "failedAt": ""}
    spec |= {"diskPath": "/var/lib/longhorn/", "dataDirectoryName": f"pvc-1-{node}"}
    return _document("Replica", f"pvc-1-r-{node}", spec=spec | changes)


def directory_on(node):
    return f"{REPLICAS}/pvc-1-{node}"


def _document(kind, name, **fields):
    metadata = {"name": name, "namespace": "longhorn-system"}
    return {"apiVersion": "longhorn.io/v1beta2", "kind": kind, "metadata": metadata, **fields}
