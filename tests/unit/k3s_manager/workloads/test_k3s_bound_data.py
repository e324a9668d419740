"""What would be lost with a machine: which volumes and host paths count as its own."""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import pytest

from homelab.errors import Misunderstood
from homelab.guest.files.k3s_files import is_system_path
from homelab.guest.files.scan_os_disk import PLUGIN_DIRECTORIES
from homelab.guest.storage.host_path_rules import select_outermost
from homelab.guest.storage.path_inspection import PathKind
from homelab.k3s_manager.cluster.parsers import parse_errors_for, parse_items
from homelab.k3s_manager.workloads.local_data import (
    LocalData,
    assess_data_loss,
    filter_confirmed,
    find_local_data,
    place_pods,
)
from homelab.model import DeletionRisks
from homelab.planning.specification.data_disk import MOUNTED_DIRS
from homelab.volume_backups.app_data import find_app_data

HOST = "kubernetes.io/hostname"
NODES = {"a": {HOST: "a", "zone": "pve1"}, "b": {HOST: "b", "zone": "pve2"}, "c": {HOST: "c", "zone": "pve2"}}


Documents = Sequence[dict[str, Any]]


def data_on(name: str, nodes: Any, volumes: Documents, pods: Documents, workloads: Documents = ()) -> list[LocalData]:
    nodes = {name: {HOST: name}} | nodes
    with parse_errors_for(f"the volumes and pods of {name}"):
        return find_local_data(name, nodes, volumes, place_pods(nodes, pods, volumes, workloads))


def bound_to(*arguments: Any) -> tuple[str, ...] | None:
    return assess_data_loss(data_on(*arguments), (), may_move=False, is_drained=True).data


def rebuilding(*arguments: Any, is_drained: bool = True) -> DeletionRisks:
    return assess_data_loss(data_on(*arguments), MOUNTED_DIRS, may_move=True, is_drained=is_drained)


def movable_folders(*arguments: Any) -> tuple[str, ...]:
    return select_outermost(rebuilding(*arguments).movable)


def affinity(*expressions: dict[str, Any], **more: Any) -> dict[str, Any]:
    return {"required": {"nodeSelectorTerms": [{"matchExpressions": list(expressions), **more}]}}


def on(*hosts: str) -> dict[str, Any]:
    return affinity({"key": HOST, "operator": "In", "values": list(hosts)})


def volume(name: str = "pvc-1", phase: str = "Bound", **spec: Any) -> dict[str, Any]:
    claim = {"namespace": "default", "name": f"data-{name}"}
    spec = {"storageClassName": "local-path", "claimRef": claim, **spec}
    return {"metadata": {"name": name}, "spec": spec, "status": {"phase": phase}}


def pod(
    *volumes: dict[str, Any], owner: str = "ReplicaSet", phase: str = "Running", node: str = "a", **spec: Any
) -> dict[str, Any]:
    owners = [{"kind": owner, "name": "db-5d8f" if owner == "ReplicaSet" else "db"}] if owner else []
    metadata = {"name": "db", "namespace": "default", "ownerReferences": owners}
    spec = {"volumes": list(volumes), **({"nodeName": node} if node else {}), **spec}
    return {"metadata": metadata, "spec": spec, "status": {"phase": phase}}


def at(path: str) -> dict[str, Any]:
    return {"name": "files", "hostPath": {"path": path}}


CLAIM = {"name": "data", "persistentVolumeClaim": {"claimName": "data-pvc-1"}}
ON_A_OR_B = {"local": {"path": "/srv/db"}, "nodeAffinity": on("a", "b")}


def test_node_local_volume_is_named_by_its_claim() -> None:
    found = bound_to("a", NODES, [volume(nodeAffinity=on("a")), volume("pvc-2", nodeAffinity=on("b"))], [])

    assert found == ("default/data-pvc-1 (volume pvc-1, local-path)",)


@pytest.mark.parametrize(
    ("terms", "is_bound"),
    [
        (on("a"), True),
        (on("a", "b"), False),
        (affinity({"key": "zone", "operator": "In", "values": ["pve1"]}), True),
        (affinity({"key": "zone", "operator": "In", "values": ["pve2"]}), False),
        (affinity({"key": "zone", "operator": "NotIn", "values": ["pve2"]}), True),
        (affinity({"key": "zone", "operator": "Exists"}), False),
        (affinity({"key": "gpu", "operator": "DoesNotExist"}), False),
        (affinity(matchFields=[{"key": "metadata.name", "operator": "In", "values": ["a"]}]), True),
        (affinity(matchFields=[{"key": "metadata.name", "operator": "In", "values": ["b"]}]), False),
        ({}, False),
    ],
)
def test_volume_is_bound_where_no_other_node_fits_its_affinity(terms: dict[str, Any], is_bound: bool) -> None:
    assert bool(bound_to("a", NODES, [volume(nodeAffinity=terms)], [])) is is_bound


@pytest.mark.parametrize(
    ("phase", "counts"), [("Bound", True), ("Released", True), ("Failed", True), ("Available", False)]
)
def test_volume_counts_once_it_has_been_claimed(phase: str, counts: bool) -> None:
    assert bool(bound_to("a", NODES, [volume(phase=phase, nodeAffinity=on("a"))], [])) is counts


def test_unclaimed_volume_is_listed_by_its_own_name() -> None:
    found = bound_to("a", NODES, [volume(nodeAffinity=on("a"), claimRef=None, storageClassName="")], [])

    assert found == ("volume pvc-1 (no storage class)",)


def test_hostname_of_a_deleted_node_is_still_known() -> None:
    assert bound_to("gone", NODES, [volume(nodeAffinity=on("gone"))], []) != ()


def test_local_volume_without_affinity_is_located_by_its_pod() -> None:
    anywhere = volume(hostPath={"path": "/srv/db"})

    assert bound_to("a", NODES, [anywhere], [pod(CLAIM)]) == ("default/data-pvc-1 (volume pvc-1, local-path)",)
    assert bound_to("a", NODES, [anywhere], [pod(), pod(CLAIM, node="b")]) == ()
    assert bound_to("a", NODES, [volume(nfs={"path": "/srv"})], [pod(CLAIM)]) == ()


@pytest.mark.parametrize(
    ("source", "pods", "homes"),
    [
        pytest.param(ON_A_OR_B, [pod(CLAIM)], "a", id="its pod shows where it is"),
        pytest.param(ON_A_OR_B, [], "ab", id="without a pod, it may be on any node that fits"),
        pytest.param({"hostPath": {"path": "/srv/db"}}, [], "abc", id="all nodes fit"),
    ],
)
def test_guard_and_backups_agree_on_a_volume_that_fits_several_nodes(source, pods, homes: str) -> None:
    volumes = [volume(**source)]

    assert "".join(name for name in NODES if bound_to(name, NODES, volumes, pods)) == homes
    assert "".join(find_app_data(NODES, volumes, pods)) == homes


@pytest.mark.parametrize(
    ("finding", "with_pod", "without_pod"),
    [
        (None, True, True),
        (PathKind.DIRECTORY, True, True),
        (PathKind.SYSTEM, True, True),
        (PathKind.MISSING, True, False),
        (PathKind.NETWORK_SHARE, False, False),
    ],
)
def test_disk_decides_whether_a_volume_that_fits_several_nodes_is_data(finding, with_pod, without_pod) -> None:
    def counts(source: dict[str, Any], *pods: dict[str, Any]) -> bool:
        data = data_on("a", NODES, [volume(**source)], pods)
        return bool(filter_confirmed(data, {"/srv/db": finding} if finding else {}))

    assert (counts(ON_A_OR_B, pod(CLAIM)), counts(ON_A_OR_B)) == (with_pod, without_pod)
    assert counts(ON_A_OR_B | {"nodeAffinity": on("a")})


@pytest.mark.parametrize(
    ("path", "counts"),
    [("/srv/media", True), ("/", False), ("/dev/dri", False), ("/var/log/pods", False), ("/etc/localtime", False)],
)
def test_host_path_of_a_pod_counts_unless_it_belongs_to_the_os(path: str, counts: bool) -> None:
    assert bound_to("a", NODES, [], [pod(at(path))]) == ((f"host path {path} (pod default/db)",) if counts else ())


@pytest.mark.parametrize("phase", ["Succeeded", "Failed"])
def test_pod_ended_by_a_shutdown_counts_but_a_completed_pod_does_not(phase: str) -> None:
    policies = ("Always", "OnFailure", "Never")
    pods = [pod(at("/srv"), phase=phase, restartPolicy=policy) for policy in policies]

    assert [bool(bound_to("a", NODES, [], [one])) for one in pods] == [True, False, False]


@pytest.mark.parametrize("owner", ["", "DaemonSet", "Node"])
def test_pod_that_is_never_recreated_elsewhere_has_data_and_is_pinned(owner: str) -> None:
    pods = [pod(at("/srv"), owner=owner)]

    assert bound_to("a", NODES, [], pods) == ("host path /srv (pod default/db)",)
    assert rebuilding("a", NODES, [], pods) == DeletionRisks(movable=("/srv",))


def node_affinity(terms: dict[str, Any]) -> dict[str, Any]:
    return {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": terms["required"]}}


@pytest.mark.parametrize(
    ("spec", "counts"),
    [
        ({"nodeSelector": {HOST: "a"}}, True),
        ({"nodeSelector": {HOST: "b"}}, False),
        ({"nodeSelector": {"zone": "pve1"}}, True),
        ({"affinity": node_affinity(on("a"))}, True),
        ({"affinity": node_affinity(on("a", "b"))}, False),
        ({}, False),
    ],
    ids=["selected", "elsewhere", "by-zone", "affinity", "affinity-to-two", "anywhere"],
)
def test_pod_that_waits_for_this_node_alone_has_its_files_here(spec: dict[str, Any], counts: bool) -> None:
    waiting = pod(at("/srv/media"), CLAIM, phase="Pending", node="", **spec)
    of_host = volume(hostPath={"path": "/srv/db"})

    found = data_on("a", NODES, [of_host], [waiting])
    is_undecided = not (counts or "nodeSelector" in spec)  # no pod shows where the volume is

    assert [item.is_presumed for item in found] == [False, False] * counts + [True] * is_undecided


@pytest.mark.parametrize(
    "broken",
    [
        {"metadata": {"name": "x"}},
        volume(nodeAffinity=affinity({"key": "zone", "operator": "Near", "values": ["1"]})),
        volume(nodeAffinity=affinity({"operator": "In"})),
    ],
)
def test_malformed_object_is_never_ignored(broken: dict[str, Any]) -> None:
    with pytest.raises(Misunderstood, match="cannot parse the volumes and pods of a"):
        bound_to("a", NODES, [broken], [])


def test_lists_are_read_by_their_items() -> None:
    assert parse_items(json.dumps({"items": [{"kind": "Pod"}]}), "192.0.2.10") == [{"kind": "Pod"}]
    for text in ("", "{}", "[]", '{"items": [1]}'):
        with pytest.raises(Misunderstood, match=r"192\.0\.2\.10"):
            parse_items(text, "192.0.2.10")


def pod_with(*paths: str, **spec: Any) -> dict[str, Any]:
    volumes = [{"name": "files", "hostPath": {"path": path}} for path in paths]
    return pod(*volumes, **spec)


@pytest.mark.parametrize(
    ("paths", "movable"),
    [
        (["/opt/ha/", "/opt/ha/db", "/data", "/home/ubuntu/app"], ("/data", "/home/ubuntu/app", "/opt/ha")),
        (["/", "/var/log", "/dev/ttyUSB0", "/run/dbus", "/etc/localtime", "/var/lib/docker", "/opt/cni/bin"], ()),
        (["/home", "/home/ubuntu", "/home/ubuntu/.ssh", "/root"], ()),
        (["/opt/../etc", "/opt/a\nb", "/usr/local", "/var/lib", "/var/lib/rancher/k3s/server/db"], ()),
        (["/opt/my app", "/médias", "/.data", "/it's [x]"], ("/.data", "/it's [x]", "/médias", "/opt/my app")),
        (["/etc/pihole", "/lib/app", "//var/lib/grafana"], ("/etc/pihole", "/usr/lib/app", "/var/lib/grafana")),
    ],
    ids=["owner", "system", "homes", "odd", "awkward-names", "among-system-directories"],
)
def test_only_directories_of_the_owner_may_move_to_the_data_disk(paths: list[str], movable: tuple[str, ...]) -> None:
    assert movable_folders("a", NODES, [], [pod_with(*paths, nodeSelector={HOST: "a"})]) == movable


def test_directory_of_a_pod_that_another_node_may_run_does_not_move() -> None:
    pods = [pod_with("/srv", "/opt/ha", nodeSelector={HOST: "a"}), pod_with("/srv/media")]
    local = volume(local={"path": "/mnt/disks/one"}, nodeAffinity=on("a"))

    assert movable_folders("a", NODES, [local], pods) == ("/mnt/disks/one", "/opt/ha")
    assert movable_folders("a", {"a": NODES["a"]}, [], pods) == ("/opt/ha", "/srv")


def workload(kind: str, *volumes: dict[str, Any], replicas: int = 1, **pod_spec: Any) -> dict[str, Any]:
    spec: dict[str, Any] = {"template": {"spec": {"volumes": list(volumes), **pod_spec}}}
    if kind == "CronJob":
        spec = {"jobTemplate": {"spec": spec}}
    elif kind in ("Deployment", "StatefulSet"):
        spec["replicas"] = replicas
    return {"kind": kind, "metadata": {"name": "db", "namespace": "default"}, "spec": spec}


@pytest.mark.parametrize(
    ("template", "counts"),
    [
        (workload("DaemonSet", at("/srv")), True),
        (workload("DaemonSet", at("/srv"), nodeSelector={"zone": "pve2"}), False),
        (workload("CronJob", at("/srv")), True),
        (workload("Deployment", at("/srv"), replicas=0), True),
        (workload("StatefulSet", at("/srv"), replicas=0, nodeName="b"), False),
        (workload("Deployment", at("/srv"), nodeName="a"), True),
        (workload("Deployment", at("/srv")), False),
        (workload("Job", at("/srv"), nodeName="a"), False),
    ],
)
def test_template_counts_where_it_may_have_left_data(template: dict[str, Any], counts: bool) -> None:
    assert bound_to("a", NODES, [], [], [template]) == (f"host path /srv ({template['kind']} default/db)",) * counts
    assert rebuilding("a", NODES, [], [], [template]) == DeletionRisks(movable=("/srv",) * counts)


def test_template_is_not_listed_beside_its_pod() -> None:
    found = bound_to("a", NODES, [], [pod(at("/srv"), owner="DaemonSet")], [workload("DaemonSet", at("/srv"))])

    assert found == ("host path /srv (pod default/db)",)


def test_pod_is_pinned_by_its_volume_or_by_the_node_name_in_its_template() -> None:
    local = volume(hostPath={"path": "/var/lib/rancher/k3s/storage/x"}, nodeAffinity=on("a"))
    pinned = DeletionRisks(movable=("/srv",))

    assert rebuilding("a", NODES, [local], [pod(at("/srv"), CLAIM)]) == pinned
    assert rebuilding("a", NODES, [local], [pod(at("/srv"), CLAIM, node="", phase="Pending")]) == pinned
    assert rebuilding("a", NODES, [], [pod(at("/srv"))], [workload("Deployment", at("/srv"), nodeName="a")]) == pinned


def test_unpinned_pod_blocks_only_a_rebuild_that_drains_its_node() -> None:
    terminating = pod(at("/srv"))
    terminating["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z"
    pods = [terminating, pod(at("/srv"), node="", phase="Pending")]

    blocked = DeletionRisks(data=("host path /srv (pod default/db)",), unpinned_pods=("default/db",))
    assert rebuilding("a", NODES, [], pods) == blocked
    assert rebuilding("a", NODES, [], pods, is_drained=False) == DeletionRisks(movable=("/srv",))


@pytest.mark.parametrize(("operator", "value", "node"), [("Gt", "8", "a"), ("Lt", "16", "b"), ("Gt", "16", "")])
def test_gt_and_lt_compare_integers_and_never_match_other_labels(operator: str, value: str, node: str) -> None:
    nodes = {"a": {"cores": "16"}, "b": {"cores": "8"}, "c": {"cores": "many"}, "d": {}}
    terms = affinity({"key": "cores", "operator": operator, "values": [value]})

    placed = place_pods(nodes, [pod(node="", affinity=node_affinity(terms))])

    assert "".join(one.node for one in placed) == node


@pytest.mark.parametrize(
    ("path", "mounts", "directories"),
    [
        ("/srv", [{"readOnly": True}], ()),
        ("/srv", [{"readOnly": True}, {}], ("/srv",)),
        ("/srv", [{"subPath": "db"}], ("/srv",)),
        ("/var/lib", [{"subPath": "grafana"}, {"subPath": "apt", "readOnly": True}], ("/var/lib/grafana",)),
    ],
)
def test_only_writable_mounts_hold_data(path: str, mounts: list[dict[str, Any]], directories: tuple[str, ...]) -> None:
    containers = [{"volumeMounts": [{"name": "files", **mount}]} for mount in mounts]

    assert place_pods(NODES, [pod(at(path), containers=containers)])[0].directories == directories


@pytest.mark.parametrize(
    ("finding", "of_pod", "of_template"),
    [
        (None, True, True),
        (PathKind.DIRECTORY, True, True),
        (PathKind.USER_MOUNT, True, True),
        (PathKind.MISSING, True, False),
        (PathKind.FILE, True, True),
        (PathKind.OTHER, False, False),
        (PathKind.SYSTEM, False, False),
        (PathKind.NETWORK_SHARE, False, False),
    ],
)
def test_disk_decides_whether_a_host_path_is_data(finding: PathKind | None, of_pod: bool, of_template: bool) -> None:
    findings = {"/srv": finding} if finding else {}

    assert bool(filter_confirmed(data_on("a", NODES, [], [pod(at("/srv"))]), findings)) is of_pod
    assert (
        bool(filter_confirmed(data_on("a", NODES, [], [], [workload("CronJob", at("/srv"))]), findings)) is of_template
    )


# The host paths in the manifests of these projects (all Apache-2.0), with their default values. ":ro" is readOnly.
ADD_ONS = {
    # longhorn/longhorn, chart/templates/daemonset-sa.yaml
    "longhorn-manager": "/boot/:ro /dev/ /proc/:ro /etc/:ro /var/lib/longhorn/",
    # cilium/cilium, install/kubernetes/cilium/templates/cilium-agent/daemonset.yaml. All are taken as writable.
    "cilium": "/var/run/cilium /sys/fs/bpf /proc /run/cilium/cgroupv2 /opt/cni/bin /etc/cni/net.d /lib/modules "
    "/run/xtables.lock /var/run/cilium/envoy/sockets /proc/sys/net /proc/sys/kernel",
    # prometheus-operator/kube-prometheus, manifests/nodeExporter-daemonset.yaml
    "node-exporter": "/sys:ro /:ro",
}


@pytest.mark.parametrize("name", ADD_ONS)
@pytest.mark.parametrize("honours_read_only", [True, False])
def test_add_on_needs_no_move_and_no_look_at_the_disk_of_a_stopped_vm(name: str, honours_read_only: bool) -> None:
    entries = ADD_ONS[name].split()
    volumes = [{"name": entry, "hostPath": {"path": entry.removesuffix(":ro")}} for entry in entries]
    mounts = [{"name": entry, "readOnly": honours_read_only and entry.endswith(":ro")} for entry in entries]
    containers = [{"volumeMounts": mounts}]
    pods = [pod(*volumes, owner="DaemonSet", containers=containers)]

    data = data_on("a", NODES, [], pods, [workload("DaemonSet", *volumes, containers=containers)])

    assert assess_data_loss(data, MOUNTED_DIRS, may_move=False, is_drained=True) == DeletionRisks()
    assert [one.path for one in data] == (["/var/lib/longhorn"] if name == "longhorn-manager" else [])


def with_file(kind: str, *, is_read_only: bool = False, path: str = "/srv/app.db") -> dict[str, Any]:
    mounts = [{"name": "file", "readOnly": is_read_only}]
    return {
        "volumes": [{"name": "file", "hostPath": {"path": path, "type": kind}}],
        "containers": [{"volumeMounts": mounts}],
    }


@pytest.mark.parametrize(
    ("spec", "is_data", "is_mounted"),
    [
        (with_file("File"), True, True),
        (with_file("FileOrCreate"), True, True),
        (with_file("File", is_read_only=True), False, True),
        (with_file("Socket"), False, False),
        (with_file("File", path="/etc/passwd"), False, False),
        (with_file("FileOrCreate", path="/run/xtables.lock"), False, False),
    ],
)
def test_single_file_of_a_pod_or_an_idle_job_counts_and_moves_although_the_pod_is_not_pinned(spec, is_data, is_mounted):
    running = pod()
    running["spec"] |= spec
    job = workload("CronJob")
    job["spec"]["jobTemplate"]["spec"]["template"]["spec"] |= spec

    for pods, workloads in (([running], []), ([], [job])):
        risks = rebuilding("a", NODES, [], pods, workloads)

        assert (risks.data, risks.movable) == ((), ("/srv/app.db",) * is_data)
        assert bool(bound_to("a", NODES, [], pods, workloads)) is is_data
        assert any(placed.mounted for placed in place_pods(NODES, pods, [], workloads)) is is_mounted


def test_directories_of_network_plugins_are_no_workload_data() -> None:
    assert all(map(is_system_path, PLUGIN_DIRECTORIES))
