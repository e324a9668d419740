"""The emulator evicts, replaces and schedules pods as Kubernetes does."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from lab.guest_world import Bench, output, play, shell
from lab.k3s.test_k3s_join import joined_agent, server_up
from pvelab.guest.machine import GuestMachine
from pvelab.kubernetes.kube_containers import TASKS
from pvelab.kubernetes.kube_pods import new_pod, run_on

DRAIN = "k3s kubectl drain agent --ignore-daemonsets --delete-emptydir-data --timeout=7s"
PINNED = {"nodeSelector": {"kubernetes.io/hostname": "agent"}}


async def two_nodes(bench: Bench) -> tuple[GuestMachine, GuestMachine]:
    server = await server_up(bench)
    _, agent = await joined_agent(bench)
    await bench.passes(5)
    return server, agent


def add_pod(bench: Bench, app: str, kind: str = "ReplicaSet", status: Any = None, **spec: Any) -> None:
    pod = new_pod(f"{app}-0", "default", kind, app)
    run_on(pod, bench.cluster.store.get("nodes", "agent"), bench.clock.now())
    pod["spec"] |= spec
    pod["status"] |= status or {}
    bench.cluster.store.create("pods", pod)


def states(bench: Bench, app: str) -> list[tuple[str, str]]:
    """Return the state and node of each pod of an app."""
    pods = [pod for pod in bench.cluster.store.list("pods", "default") if pod["metadata"]["labels"]["app"] == app]
    return sorted(
        (
            "Terminating" if "deletionTimestamp" in pod["metadata"] else pod["status"]["phase"],
            pod["spec"].get("nodeName", ""),
        )
        for pod in pods
    )


def test_evicted_pod_is_recreated_on_another_node_unless_it_is_pinned(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        server, _ = await two_nodes(bench)
        add_pod(bench, "web")
        add_pod(bench, "db", "StatefulSet", **PINNED)
        bench.cluster.store.create("statefulsets", {"metadata": {"name": "db", "namespace": "default"}, "spec": {}})

        await output(server, DRAIN)
        await bench.passes(5)
        assert states(bench, "web") == [("Running", "k3s-server")]
        assert states(bench, "db") == [("Pending", "")]

        await output(server, "k3s kubectl uncordon agent")
        await bench.passes(5)
        assert states(bench, "db") == [("Running", "agent")]
        assert await output(server, "k3s kubectl get sts db -o jsonpath={.status.readyReplicas}") == "1"

    play(tmp_path, scenario)


def test_pods_of_a_dead_node_are_terminating_after_five_minutes(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        _, agent = await two_nodes(bench)
        add_pod(bench, "web")
        add_pod(bench, "pinned", **PINNED)
        add_pod(bench, "db", "StatefulSet")
        add_pod(bench, "daemon", "DaemonSet")
        await output(agent, "systemctl stop k3s-agent")

        await bench.passes(320)
        assert states(bench, "web") == [("Running", "agent")]
        await bench.passes(40)
        assert states(bench, "web") == [("Running", "k3s-server"), ("Terminating", "agent")]
        assert states(bench, "pinned") == [("Pending", ""), ("Terminating", "agent")]
        assert states(bench, "db") == [("Terminating", "agent")]
        assert states(bench, "daemon") == [("Running", "agent")]

        await output(agent, "systemctl start k3s-agent")
        await bench.passes(30)
        assert states(bench, "pinned") == [("Running", "agent")]
        assert [state for state, _ in states(bench, "db")] == ["Running"]

    play(tmp_path, scenario)


UNREADY = {"conditions": [{"type": "Ready", "status": "False"}]}


@pytest.mark.parametrize(
    ("status", "policies", "error"),
    [
        ({}, ["AlwaysAllow"], "would violate the pod's disruption budget"),
        (UNREADY, ["IfHealthyBudget"], "would violate the pod's disruption budget"),
        (UNREADY, ["AlwaysAllow"], ""),
        (UNREADY | {"phase": "Pending"}, ["IfHealthyBudget"], ""),
        (UNREADY | {"phase": "Succeeded"}, ["IfHealthyBudget"], ""),
        ({}, ["IfHealthyBudget"] * 2, "more than one PodDisruptionBudget"),
    ],
)
def test_budget_protects_only_running_pods(tmp_path: Path, status: Any, policies: list[str], error: str) -> None:
    async def scenario(bench: Bench) -> None:
        server, _ = await two_nodes(bench)
        add_pod(bench, "web", status=status)
        for number, policy in enumerate(policies):
            spec = {
                "minAvailable": 1,
                "selector": {"matchLabels": {"app": "web"}},
                "unhealthyPodEvictionPolicy": policy,
            }
            metadata = {"name": f"budget-{number}", "namespace": "default"}
            bench.cluster.store.create("poddisruptionbudgets", {"metadata": metadata, "spec": spec})

        result = await shell(server, DRAIN)

        assert result.exit_code == (1 if error else 0)
        assert error in result.err.decode()

    play(tmp_path, scenario)


def test_running_container_has_an_oci_spec_with_its_host_paths(tmp_path: Path) -> None:
    def binds(guest: GuestMachine) -> dict[str, str]:
        specs = [json.loads(guest.files.read(f"{TASKS}/{name}/config.json")) for name in guest.files.names(TASKS)]
        mounts = [mount for spec in specs for mount in spec["mounts"]]
        return {mount["source"]: mount["options"][-1] for mount in mounts if mount["source"].startswith("/opt")}

    async def scenario(bench: Bench) -> None:
        server, agent = await two_nodes(bench)
        mounts = [{"name": "data", "mountPath": "/data"}, {"name": "media", "mountPath": "/media", "readOnly": True}]
        volumes = [{"name": name, "hostPath": {"path": f"/opt/{name}"}} for name in ("data", "media", "unused")]
        add_pod(bench, "web", containers=[{"name": "main", "volumeMounts": mounts}], volumes=volumes)
        assert binds(agent) == {"/opt/data": "rw", "/opt/media": "ro"}

        await output(server, DRAIN)
        await bench.passes(5)
        assert binds(agent) == {}
        assert binds(server) == {"/opt/data": "rw", "/opt/media": "ro"}

    play(tmp_path, scenario)
