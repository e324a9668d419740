"""The system pods of k3s are rescheduled when their node fails or is drained."""

from __future__ import annotations

from pathlib import Path

from lab.guest_world import Bench, output, play, shell
from lab.k3s.test_k3s_join import joined_agent, server_up
from pvelab.guest.machine import GuestMachine

PODS = "k3s kubectl get pods -n kube-system --no-headers"


async def pods(machine: GuestMachine, node: str) -> list[str]:
    """Return the status and name of each pod on a node, without random suffixes."""
    lines = (await output(machine, f"{PODS} --field-selector spec.nodeName={node}")).splitlines()
    return sorted(f"{line.split()[2]} {line.split()[0].rsplit('-', 2)[0]}" for line in lines)


def test_pods_go_some_time_after_their_node(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        _, agent = await joined_agent(bench)
        await bench.passes(5)
        await output(agent, "systemctl disable --now k3s-agent")
        await output(existing, "k3s kubectl delete node agent")
        assert await pods(existing, "agent") == ["Running svclb-traefik"]
        await bench.passes(45)
        assert await pods(existing, "agent") == []

    play(tmp_path, scenario)


def test_a_deployment_has_as_many_ready_pods_as_run_on_ready_nodes(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        _, agent = await joined_agent(bench)
        show = "k3s kubectl get deployment coredns -n kube-system --no-headers"
        await bench.passes(5)
        assert (await output(existing, show)).split()[:2] == ["coredns", "1/1"]
        await output(existing, "k3s kubectl drain k3s-server --ignore-daemonsets --delete-emptydir-data")
        await bench.passes(5)
        assert (await output(existing, show)).split()[1] == "1/1"
        await output(agent, "systemctl stop k3s-agent")
        await bench.passes(60)
        assert (await output(existing, show)).split()[1] == "0/1"

    play(tmp_path, scenario)


def test_scale_and_patch_refuse_an_object_that_has_changed(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        coredns = "deployment coredns -n kube-system"
        scale = await shell(existing, f"k3s kubectl scale {coredns} --current-replicas=3 --replicas=2")
        assert b"Expected replicas to be 3, was 1" in scale.err
        patch = await shell(
            existing, f"""k3s kubectl patch {coredns} -p '{{"metadata": {{"resourceVersion": "1"}}}}'"""
        )
        assert b"the object has been modified" in patch.err

    play(tmp_path, scenario)


def test_drain_retries_a_disruption_budget_until_allowed_or_timed_out(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        await bench.passes(5)
        store = bench.cluster.store
        metadata = {"name": "dns", "namespace": "kube-system"}
        spec = {"minAvailable": 1, "selector": {"matchLabels": {"app": "coredns"}}}
        store.create("poddisruptionbudgets", {"metadata": metadata, "spec": spec})
        line = "k3s kubectl drain k3s-server --ignore-daemonsets --delete-emptydir-data --timeout"
        refused = await shell(existing, f"{line}=7s")
        assert refused.exit_code == 1
        assert (
            b"(will retry after 5s): Cannot evict pod as it would violate the pod's disruption budget.\n" in refused.err
        )
        assert b"global timeout reached: 7s, continuing command...\n" in refused.err
        assert refused.out.count(b"evicting pod kube-system/coredns-") == 2
        bench.clock.after(12, lambda: _forget(bench))
        done = await output(existing, f"{line}=60s")
        assert done.count("evicting pod kube-system/coredns-") == 4
        assert done.endswith("evicted\nnode/k3s-server drained\n")

    play(tmp_path, scenario)


def test_a_pod_that_does_not_end_holds_a_drain_up_until_its_time_is_over(tmp_path: Path) -> None:
    async def scenario(bench: Bench) -> None:
        existing = await server_up(bench)
        _, agent = await joined_agent(bench)
        await bench.passes(5)
        await output(existing, "k3s kubectl drain k3s-server --ignore-daemonsets --delete-emptydir-data")
        await output(agent, "systemctl stop k3s-agent")
        refused = await shell(
            existing, "k3s kubectl drain agent --ignore-daemonsets --delete-emptydir-data --timeout=10s"
        )
        assert refused.exit_code == 1
        assert b'error when waiting for pod "coredns-' in refused.err
        assert b'in namespace "kube-system" to terminate: context deadline exceeded' in refused.err

    play(tmp_path, scenario)


def _forget(bench: Bench) -> None:
    bench.cluster.store.delete("poddisruptionbudgets", "dns", "kube-system")
