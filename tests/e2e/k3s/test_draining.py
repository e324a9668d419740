"""Drains keep pods with their local data, and a disruption budget holds up only the VM that it protects."""

from __future__ import annotations

import json
import re
from typing import Any

from pvelab.lab import Lab
from support.output import unwrapped
from support.scenarios.harness import Homelab
from support.scenarios.leaving_members import a_replica
from support.scenarios.releases import NEXT_MINOR
from support.scenarios.world import create

VM = "k3s-vm-pve1"


def replica_on(node: str, name: str) -> dict[str, Any]:
    pod = a_replica(name)
    pod["spec"]["nodeName"] = node
    return pod


def test_upgrade_leaves_a_pod_with_its_host_path_and_evicts_the_others(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", without="pve2+pve3")
    with_data = replica_on(VM, "assistant")
    with_data["spec"]["volumes"] = [{"name": "config", "hostPath": {"path": "/opt/assistant"}}]
    create(lab, with_data)
    create(lab, replica_on(VM, "web"))

    run = homelab("upgrade", "--to", NEXT_MINOR, "--yes", NODE_ENABLED_2="0", NODE_ENABLED_3="0")

    assert run.exit_code == 0, run.text
    listed = json.loads(lab.shell("k3s-server", "kubectl get pods -o json"))["items"]
    kept, replaced = listed
    assert (kept["metadata"]["name"], kept["spec"]["nodeName"]) == ("assistant", VM)
    assert kept["metadata"]["labels"] == {"app": "assistant"}
    assert replaced["metadata"]["name"].startswith("web-set-")
    assert re.search(r"warning: .*default/assistant.*five minutes", run.err)


def test_scheduled_run_renews_the_next_vm_if_a_budget_blocks_the_first(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", without="pve3")
    lab.fault("image-renewed", days=30)
    settings = {"RENEW_AFTER_DAYS": "1", "RENEW_WINDOW": "00:00-24:00", "BACKUP_DIR": "off", "NODE_ENABLED_3": "0"}
    crashing = replica_on(VM, "web")
    crashing["status"]["conditions"] = [{"type": "Ready", "status": "False"}]
    create(lab, crashing)
    spec = {"maxUnavailable": 1, "selector": {"matchLabels": {"app": "web"}}}
    create(lab, {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "web"}, "spec": spec})

    run = homelab("--cron", **settings)

    assert run.exit_code == 0, run.text
    assert re.search(rf"{VM} was not renewed yet: .*not ready: default/web", unwrapped(run.out)), run.text
    assert re.findall(r"VM (\S+) .*\) rebuilt", run.out) == ["k3s-vm-pve2"]


def test_vm_that_longhorn_holds_is_deleted_only_after_it_was_stopped(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", datastore="sqlite", without="pve2+pve3")
    manager = replica_on(VM, "im")
    manager["metadata"]["ownerReferences"][0]["kind"] = "InstanceManager"
    manager["spec"]["volumes"] = [{"name": "engines", "hostPath": {"path": "/var/lib/longhorn/engine-binaries"}}]
    create(lab, manager)
    spec = {"minAvailable": 1, "selector": {"matchLabels": {"app": "im"}}}
    create(lab, {"apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": "im"}, "spec": spec})
    delete = ("delete-vm", VM, "--yes", "--force", "--allow-data-loss", VM)

    refused = homelab(*delete)
    stopped = homelab("stop", VM)
    deleted = homelab(*delete)

    assert (refused.exit_code, f"stop {VM}" in refused.err) == (1, True), refused.text
    assert (stopped.exit_code, "Longhorn did not release" in stopped.err) == (0, True), stopped.text
    assert lab.snapshot()["vms"] == {}, deleted.text


def test_restart_waits_neither_for_a_stuck_pod_nor_for_a_hopeless_budget(lab: Lab, homelab: Homelab, shared_clock):
    lab.reset("healthy")
    lab.fault("pod-on", node="k3s-vm-pve3", kind="stuck", pod="nfs-0")
    lab.fault("pod-on", node="k3s-vm-pve3", kind="budget", pod="db-0")
    began = shared_clock.now()

    run = homelab("restart", "pve3", "--yes")

    assert run.exit_code == 0, run.text
    assert shared_clock.now() - began < 300, "in simulated time, the drain has not reached its timeout"
    assert "not waiting for default/nfs-0" in run.text
    assert "not evicting default/db-0" in run.text
