"""`restore-volume` replaces the volume of an app that keeps writing to a SQLite database."""

from __future__ import annotations

import sqlite3
import tempfile
import time
from contextlib import closing
from datetime import datetime

import pytest

from real_k3s.cluster import FIRST, LOG, RealCluster
from real_k3s.ledger import CLAIM, Ledger, Row
from real_k3s.paths import RUN_DIR

REFUSE_DELETIONS = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: keep-pods}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}]}
  validations: [{expression: "false"}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: keep-pods}
spec: {policyName: keep-pods, validationActions: [Deny]}
"""


@pytest.fixture
def ledger(ledger_server: RealCluster) -> Ledger:
    return Ledger(ledger_server)


def back_up(ledger: Ledger) -> list[Row]:
    """Back the VM up while the app writes, and let it write more. Return the rows in the backup."""
    cluster, pod, directory = ledger.cluster, ledger.find_pod(), ledger.find_directory()
    vm = cluster.lab.vm(FIRST)
    ledger.wait_for_commits(pod)
    before = ledger.read(directory)
    cluster.lab.shell(vm.node, f"vzdump {vm.vmid} --storage local")
    after = ledger.read(directory)
    ledger.wait_for_commits(pod)

    with tempfile.TemporaryDirectory(dir=RUN_DIR) as copy:
        cluster.succeeds("restore-volume", CLAIM, "--to", copy)
        with closing(sqlite3.connect(f"{copy}/ledger.db")) as database:
            saved = [Row(*row) for row in database.execute("select pod, time_ns from entries order by rowid")]
    assert starts_with(saved, before)
    assert starts_with(after, saved)
    return saved


def starts_with(rows: list[Row], first_rows: list[Row]) -> bool:
    return rows[: len(first_rows)] == first_rows


def list_set_aside(ledger: Ledger) -> set[str]:
    return set(ledger.cluster.shell(FIRST, f"ls -d {ledger.find_directory()}.before-* 2>/dev/null || true").split())


def check_successor(ledger: Ledger, saved: list[Row]) -> list[Row]:
    """Require that the volume has the backup's rows, followed only by those of the present pod. Return the latter."""
    pod = ledger.find_pod()
    committed = ledger.wait_for_commits(pod)
    rows = ledger.read(ledger.find_directory())
    assert starts_with(rows, saved + committed)
    assert {row.pod for row in rows[len(saved) :]} == {pod}
    return committed


def read_generation(cluster: RealCluster) -> int:
    """Any change of the Deployment's specification raises this number, and so does scaling."""
    return cluster.get("deployment", "ledger")["metadata"]["generation"]


def read_ready_s(cluster: RealCluster) -> float:
    (ready,) = (one for one in cluster.get("node", FIRST)["status"]["conditions"] if one["type"] == "Ready")
    return time.time() - datetime.fromisoformat(ready["lastTransitionTime"]).timestamp()


def test_app_that_writes_during_the_swap_loses_no_row_and_its_successor_gets_the_backup(ledger):
    cluster, old_pod, earlier = ledger.cluster, ledger.find_pod(), list_set_aside(ledger)
    generation = read_generation(cluster)
    saved = back_up(ledger)

    cluster.succeeds("restore-volume", CLAIM, "--yes")

    new_rows, old_rows = check_successor(ledger, saved), ledger.list_committed(old_pod)
    (aside,) = list_set_aside(ledger) - earlier
    kept = ledger.read(aside)
    overlap = [row for row in old_rows if row.time_ns > new_rows[0].time_ns]
    with LOG.open("a") as log:
        log.write(f"Rows: {len(saved)} saved, {len(kept)} set aside, {len(overlap)} of those while both pods ran.\n")
    assert overlap, "the old pod ended before its successor wrote"
    assert set(kept) >= {*saved, *old_rows}
    assert new_rows[0].pod not in {row.pod for row in kept}
    assert read_generation(cluster) == generation


def test_container_that_restarts_after_the_swap_still_writes_to_the_files_that_were_set_aside(ledger):
    cluster, old_pod, earlier = ledger.cluster, ledger.find_pod(), list_set_aside(ledger)
    saved = back_up(ledger)
    try_deletion = cluster.lab.kubectl("delete", "pod", old_pod, "--dry-run=server")
    cluster.kubectl("apply", "-f-", stdin=REFUSE_DELETIONS)
    cluster.wait_until(lambda: cluster.run(try_deletion, "is the policy in force?").exit_code != 0)
    assert cluster.homelab("restore-volume", CLAIM, "--yes").exit_code != 0
    (aside,) = list_set_aside(ledger) - earlier

    container = cluster.get("pod", old_pod)["status"]["containerStatuses"][0]["containerID"].rpartition("/")[2]
    cluster.shell(FIRST, f"kill -KILL $(cat /run/k3s/containerd/*.v2.task/k8s.io/{container}/init.pid)")
    cluster.wait_until(lambda: cluster.get("pod", old_pod)["status"]["containerStatuses"][0]["restartCount"])
    committed = ledger.wait_for_commits(old_pod)

    assert set(ledger.read(aside)) >= set(committed)
    assert ledger.read(ledger.find_directory()) == saved

    cluster.kubectl("delete", "-f-", stdin=REFUSE_DELETIONS)
    cluster.wait_until(lambda: cluster.run(try_deletion, "is the policy gone?").exit_code == 0)
    resumed = cluster.follow(cluster.homelab("status"), "restore-volume", "--yes")

    assert (resumed.exit_code, aside in resumed.text) == (0, True), resumed.text
    check_successor(ledger, saved)
    assert set(ledger.read(aside)) >= set(ledger.list_committed(old_pod))


def test_pod_that_waits_for_a_deleted_directory_starts_after_the_restore(ledger):
    cluster, earlier = ledger.cluster, list_set_aside(ledger)
    saved = back_up(ledger)
    cluster.shell(FIRST, f"rm -r {ledger.find_directory()}")
    cluster.kubectl("delete", "pod", ledger.find_pod(), "--now")
    cluster.wait_until(lambda: read_ready_s(cluster) > 5 * 60)  # status needs ten minutes, which one wait cannot take
    cluster.wait_until(lambda: f"its volume {CLAIM} is gone" in cluster.homelab("status").text)

    restored = cluster.follow(cluster.homelab("status"), "restore-volume", "--yes")

    assert restored.exit_code == 0, restored.text
    check_successor(ledger, saved)
    assert list_set_aside(ledger) == earlier
