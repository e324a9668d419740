"""A server whose disk stalls, so that k3s loses its lease and exits."""

from __future__ import annotations

import json
import time

from real_k3s.cluster import FIRST, RealCluster

DATA_DISK = "/var/lib/homelab/data"
SETTLING_S = 300
"""homelab does not count the exits in this time after a start."""


def count_restarts(cluster: RealCluster) -> int:
    return int(cluster.shell(FIRST, "systemctl show -p NRestarts --value k3s"))


def stall_disk(cluster: RealCluster, seconds: int) -> None:
    """Block all writes to the data disk. fsfreeze would accept any directory, so check that it is mounted."""
    freeze = f"mountpoint -q {DATA_DISK}; fsfreeze --freeze {DATA_DISK}"
    cluster.shell(FIRST, f"{freeze}; sleep {seconds}; fsfreeze --unfreeze {DATA_DISK}")


def holds_new_lease(cluster: RealCluster, earlier: set[str]) -> bool:
    """Check whether the controllers of this start of k3s have a lease to lose, and remember it."""
    holder = cluster.get("-n", "kube-system", "lease", "kube-controller-manager")["spec"]["holderIdentity"]
    is_new = holder not in earlier
    earlier.add(holder)
    return is_new


def find_restarts(cluster: RealCluster) -> list[str]:
    output = cluster.homelab("status", "--json").out
    report, _ = json.JSONDecoder().raw_decode(output, output.index("{"))
    return [json.dumps(finding) for finding in report["health"] if finding["kind"] == "k3s-restarts"]


def test_exits_on_a_stalling_disk_are_reported_with_their_cause(no_cluster):
    cluster = no_cluster
    cluster.configure(NODE_ENABLED_2="0", NODE_ENABLED_3="0")
    cluster.succeeds("create-cluster")
    main_pid = cluster.shell(FIRST, "systemctl show -p MainPID --value k3s")
    running_s = int(cluster.shell(FIRST, f"ps -o etimes= -p {main_pid}"))
    time.sleep(max(SETTLING_S + 1 - running_s, 0))  # on a busy machine, that process may exit in the meantime

    holders: set[str] = set()
    for _ in range(3):
        cluster.wait_until(lambda: holds_new_lease(cluster, holders))
        before = count_restarts(cluster)
        stall_disk(cluster, 25)
        cluster.wait_until(lambda before=before: count_restarts(cluster) > before)
        cluster.wait_until(lambda: cluster.shell(FIRST, "systemctl is-active k3s || true") == "active")

    (finding,) = find_restarts(cluster)
    assert "its datastore did not answer in time" in finding
    assert "eaderelection lost" in finding
    assert f"k3s keeps exiting on {FIRST}" in cluster.succeeds("status")

    cluster.shell(FIRST, "systemctl restart k3s")
    cluster.wait_until(lambda: cluster.ready_nodes() == {FIRST})
    assert find_restarts(cluster) == []
