"""A node that is off, hung or isolated does not stop the work on healthy nodes."""

from __future__ import annotations

import json

import pytest

from pvelab.lab import Action, Arrival, Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.world import ALL_MEMBERS, NO_JOIN, nodes_with_running_vm, power_off, ready_members, uuids, vm_on

UNNAMED_AFTER_S = 600
"""So long after a node went off, Proxmox lists its VMs without their names."""


@over_api_and_ssh
def test_one_node_being_off_does_not_block_creating_a_vm_on_another(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, via: str
) -> None:
    lab.reset("healthy")
    assert homelab().exit_code == 0
    vmid, _ = vm_on(lab, "pve3")
    power_off(lab, "pve3")
    lab.shell("pve3", f"qm destroy {vmid}")
    lab.fault("node-down", node="pve2")
    shared_clock.advance(UNNAMED_AFTER_S)

    run = homelab("--via", via)

    assert "VM k3s-vm-pve3" in run.out
    assert "created" in run.out
    assert "k3s-vm-pve3" in ready_members(lab)


@pytest.mark.core
def test_stopped_vm_runs_again_while_another_node_is_off(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    lab.reset("stopped")
    lab.fault("node-down", node="pve2")
    shared_clock.advance(UNNAMED_AFTER_S)

    homelab()

    assert "pve3" in nodes_with_running_vm(lab)


@over_api_and_ssh
def test_node_without_its_cluster_files_stops_no_other(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    lab.fault("config-missing", node="pve1")

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert "VM k3s-vm-pve2 (vmid=101) is healthy, skipping" in run.out
    assert "VM k3s-vm-pve3 (vmid=102) is healthy, skipping" in run.out


@pytest.mark.parametrize("was_heard", [True, False], ids=["lost", "never-heard"])
def test_isolated_proxmox_node_is_not_trusted_for_cluster_state(lab: Lab, homelab: Homelab, was_heard: bool) -> None:
    lab.reset("stopped")

    def alone(answer: bytes) -> bytes:
        """The cluster status of a node that has lost all its corosync peers."""
        told = json.loads(answer)
        for row in told["data"]:
            if "quorate" in row:
                row["quorate"] = 0
            elif not row.get("local"):
                row["online"] = 0
                row["ip"] = row["ip"] if was_heard else ""
        return json.dumps(told).encode()

    def heard(arrival: Arrival) -> Action | None:
        is_status = arrival.machine == "pve1" and arrival.path in ("/cluster/status", "/cluster/ha/status/current")
        return Action("altered", alter=alone) if is_status else None

    lab.on_request(heard)
    run = homelab(STOPPED_VM="start")

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS


def test_vmid_that_env_gives_to_one_node_is_not_taken_by_another(lab: Lab, homelab: Homelab) -> None:
    lab.reset("fresh")
    lab.on_request(
        lambda arrival: (
            Action(delay_s=60.0)
            if arrival.path.startswith("/nodes/pve2/") and arrival.path.endswith("download-url")
            else None
        )
    )

    run = homelab(VMID_2="100", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert vm_on(lab, "pve2")[0] == 100
    assert len(uuids(lab)) == 2


def test_node_that_may_be_off_does_not_fail_the_run_while_unreachable(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    lab.fault("node-down", node="pve2")

    run = homelab("--via", via, NODE_OFTEN_OFF_2="1")
    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve2 is left unchanged: the Proxmox host is off, which NODE_OFTEN_OFF_2 allows" in run.out
    assert homelab("--cron", "--via", via, NODE_OFTEN_OFF_2="1").text == ""
    assert homelab("status", "--via", via, NODE_OFTEN_OFF_2="1").exit_code == 0

    lab.clear_faults()
    lab.fault("api-down", node="pve2")
    assert homelab("--via", "api", NODE_OFTEN_OFF_2="1").exit_code == 3, "the host is on"
