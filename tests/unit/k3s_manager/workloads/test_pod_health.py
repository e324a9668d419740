"""Which pods become health findings, and each situation in which they must not."""

import pytest

from homelab.errors import Misunderstood
from homelab.k3s_manager.workloads.pod_health import (
    FAILED_MOUNTS,
    PENDING_PODS,
    SYSTEM_PODS,
    VOLUMES,
    find_stranded_pods,
    find_stuck_nodes,
)
from homelab.state.vm_notes import format_time
from unit.builders import k3s_node

NOW = 1_760_000_000
HOST_NAME = "kubernetes.io/hostname"
OUT_OF_SERVICE = {
    "not-ready": {"is_ready": False},
    "just-ready": {"ready_since": NOW - 599},
    "ready-since-unknown": {"ready_since": None},
    "stopped": {"stopped_at": NOW - 5},
    "no-cni-yet": {"awaits_cni": True},
}


def nodes(**of_a):
    a, b = (k3s_node(name, ready_since=NOW - 600, labels={HOST_NAME: name}) for name in "ab")
    return [a._replace(**of_a), b]


def system_pod(name="coredns-1", reason="ContainerCreating", phase="Pending", for_s=600, ready="False", **metadata):
    state = {"terminated" if reason == "Unknown" else "waiting": {"reason": reason}}
    condition = {"type": "Ready", "status": ready, "lastTransitionTime": format_time(NOW - for_s)}
    return {
        "metadata": {"name": name, "creationTimestamp": format_time(NOW - 86_400), **metadata},
        "spec": {"nodeName": "a"},
        "status": {"phase": phase, "conditions": [condition], "containerStatuses": [{"state": state}]},
    }


def stuck(*pods, **node):
    return [finding.key for finding in find_stuck_nodes({SYSTEM_PODS: pods}.get, nodes(**node), NOW)]


STUCK = {
    "no-sandbox": system_pod(),
    "no-image": system_pod("traefik-1", "ImagePullBackOff"),
    "no-image-for-a-chart": system_pod("helm-install-gateway-api-crd-1", "ImagePullBackOff"),
    "no-container-after-a-rebuild": system_pod("svclb-traefik-1", "CreateContainerError", "Running"),
    "no-sandbox-after-a-reboot": system_pod("svclb-traefik-1", "Unknown", "Running"),
    "probe": system_pod("homelab-probe-a"),
    "probe-that-runc-cannot-start": system_pod("homelab-probe-a", "CrashLoopBackOff", "Running"),
    "probe-that-the-kubelet-ignores": system_pod("homelab-probe-a") | {"status": {"phase": "Pending"}},
}
HARMLESS = {
    "pod-of-a-user": system_pod("sealed-secrets-1", "ImagePullBackOff"),
    "crash-loop": system_pod(reason="CrashLoopBackOff", phase="Running"),
    "old-pod-that-has-waited-briefly": system_pod(for_s=599),
    "terminating": system_pod(deletionTimestamp="2025-10-09T08:00:00Z"),
    "ended-by-a-shutdown": system_pod(reason="Unknown", phase="Failed"),
    "unscheduled": system_pod() | {"spec": {}},
    "probe-of-a-killed-run": system_pod("homelab-probe-a", "", "Running", ready="True"),
    "probe-that-the-kubelet-rejected": system_pod("homelab-probe-a", phase="Failed"),
}


@pytest.mark.parametrize("pod", STUCK.values(), ids=list(STUCK))
def test_node_whose_pods_get_no_container_is_reported_once(pod):
    assert stuck(pod, pod) == ["pods-cannot-start:a"]


@pytest.mark.parametrize("pod", HARMLESS.values(), ids=list(HARMLESS))
def test_pod_that_says_nothing_about_its_node_is_not_reported(pod):
    assert stuck(pod) == []


@pytest.mark.parametrize("node", OUT_OF_SERVICE.values(), ids=list(OUT_OF_SERVICE))
def test_node_that_could_not_have_started_its_pods_is_not_reported(node):
    assert stuck(system_pod(), system_pod("homelab-probe-a"), **node) == []


def test_malformed_pod_fails_the_check():
    with pytest.raises(Misunderstood):
        stuck({})


def volume(volume_on=("a",)):
    terms = [{"matchExpressions": [{"key": HOST_NAME, "operator": "In", "values": [name]}]} for name in volume_on]
    spec = {"claimRef": {"namespace": "shop", "name": "data"}, "local": {"path": "/srv/db"}}
    return {"spec": spec | {"nodeAffinity": {"required": {"nodeSelectorTerms": terms}}}}


def stranded(for_s=900, reason="Unschedulable", claim="data", volume_on=("a",), **node):
    condition = {"type": "PodScheduled", "reason": reason, "lastTransitionTime": format_time(NOW - for_s)}
    pod = {
        "metadata": {"name": "db-0", "namespace": "shop"},
        "spec": {"volumes": [{"persistentVolumeClaim": {"claimName": claim}}]},
        "status": {"conditions": [condition]},
    }
    return find_stranded_pods({PENDING_PODS: [pod], VOLUMES: [volume(volume_on)]}.get, nodes(**node), NOW)


def test_pod_that_the_node_of_its_volume_does_not_accept_is_reported():
    [finding] = stranded()

    assert (finding.key, finding.label) == ("pod-stranded:shop/data", "a")
    assert "kubectl -n shop describe pod db-0" in finding.problem.cure


NOT_STRANDED = {
    **OUT_OF_SERVICE,
    "cordoned": {"is_cordoned": True},
    "briefly": {"for_s": 899},
    "held-by-a-scheduling-gate": {"reason": "SchedulingGated"},
    "unbound-claim": {"claim": "other"},
    "network-volume": {"volume_on": ()},
    "volume-on-several-nodes": {"volume_on": ("a", "b")},
}


@pytest.mark.parametrize("situation", NOT_STRANDED.values(), ids=list(NOT_STRANDED))
def test_pod_that_waits_for_another_reason_is_not_stranded(situation):
    assert stranded(**situation) == []


NO_DIRECTORY = 'MountVolume.NewMounter initialization failed for volume "pvc-1" : path "/srv/db" does not exist'


def unmounted(message=NO_DIRECTORY, uid="1", **node):
    pod = {
        "metadata": {"name": "db-0", "namespace": "shop", "uid": "1"},
        "spec": {"nodeName": "a", "volumes": [{"persistentVolumeClaim": {"claimName": "data"}}]},
        "status": {},
    }
    event = {"involvedObject": {"uid": uid}, "message": message}
    objects = {PENDING_PODS: [pod], VOLUMES: [volume()], FAILED_MOUNTS: [event]}
    return find_stranded_pods(objects.get, nodes(**node), NOW)


def test_pod_whose_volume_has_lost_its_directory_leads_to_the_restore():
    [finding] = unmounted()

    assert (finding.key, finding.label) == ("pod-stranded:shop/data", "a")
    assert finding.problem.cure.endswith(" restore-volume shop/data")


NOT_LOST = {
    **OUT_OF_SERVICE,
    "an-earlier-pod-of-that-name": {"uid": "0"},
    "another-directory": {"message": NO_DIRECTORY.replace("/srv/db", "/srv/db2")},
    "a-missing-secret": {"message": 'MountVolume.SetUp failed for volume "key" : secret "key" not found'},
}


@pytest.mark.parametrize("situation", NOT_LOST.values(), ids=list(NOT_LOST))
def test_other_failed_mount_is_no_lost_volume(situation):
    assert unmounted(**situation) == []
