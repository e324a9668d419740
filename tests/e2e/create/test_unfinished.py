"""VMs that an earlier run left unfinished."""

from __future__ import annotations

import pytest
import requests

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import NO_JOIN, ONLY_PVE3, change, uuids, vm_on, work_on

# --- unfinished --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_running", [True, False], ids=["running", "off"])
def test_unfinished_vm_that_has_booted_is_finished_not_created_again(
    lab: Lab, homelab: Homelab, via: str, is_running: bool
) -> None:
    lab.reset("healthy" if is_running else "stopped")
    vmid, _ = vm_on(lab, "pve3")
    custom = "vendor=local:snippets/homelab-vendor-0.yaml"
    lab.shell("pve3", f"qm set {vmid} --tags 'homelab;homelab-unfinished' --cicustom {custom}")
    lab.shell("pve3", "touch /var/lib/vz/snippets/homelab-vendor-0.yaml")
    before = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    vm = lab.snapshot()["vms"][vmid]
    assert (vm["status"], vm["config"]["tags"]) == ("running", "homelab;homelab-agent")
    assert "cicustom" not in vm["config"]
    told = (
        "is running; its unfinished setup was resumed" if is_running else "started (an earlier run left it unfinished)"
    )
    assert told in run.out


def test_half_built_vm_with_the_vmid_of_an_earlier_one_has_not_booted(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    lab.shell("pve3", "qm stop 102 && qm destroy 102 && sleep 2")
    lab.shell("pve3", "qm create 102 --name k3s-vm-pve3 --tags 'homelab;homelab-unfinished' --scsi0 vmdata:8")
    before = uuids(lab)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != before[102]
    assert "it never booted, so it is deleted and created again" in run.text
    assert lab.snapshot()["vms"][102]["config"]["tags"] == "homelab"


def test_half_built_vm_without_a_creation_record_is_started_and_finished(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("half-built")
    before = uuids(lab)
    lab.fault("tasks-forgotten")

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert "started (an earlier run left it unfinished)" in run.out


def test_run_with_a_failed_join_does_not_count_as_interrupted(lab, homelab):
    lab.fault("join-fails", how="server-down")
    assert homelab(**ONLY_PVE3).exit_code == 3

    for _ in range(2):
        run = homelab(**ONLY_PVE3)

        assert run.exit_code == 3, run.text
        assert "interrupted" not in run.text
        assert "VM k3s-vm-pve3 (vmid=100) is running; its unfinished setup was resumed" in run.out
        assert "0 changed, 1 failed" in run.out
    lab.clear_faults()
    lab.shell("k3s-server", "sleep 60")
    run = homelab(**ONLY_PVE3)
    assert run.exit_code == 0, run.text
    assert "k3s-vm-pve3 joined cluster as agent" in run.out


def test_unfinished_vm_that_is_locked_is_not_touched(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, tags="homelab;homelab-unfinished", lock="backup")
    before = lab.snapshot()

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert f"cannot finish creating VM k3s-vm-pve3 (vmid={vmid}): it is locked (backup)" in run.err
    assert f"qm unlock {vmid}" in run.err
    assert lab.snapshot()["vms"] == before["vms"]
    assert work_on(lab) == []


@pytest.mark.parametrize(
    ("settings", "tags", "exit_code"),
    [
        ({"NODE_ENABLED_3": "0"}, "homelab;homelab-unfinished", 0),
        ({}, "homelab;homelab-keep;homelab-unfinished", 0),
    ],
    ids=["disabled", "keep"],
)
def test_half_built_vm_that_is_to_be_kept_is_left_alone(
    lab: Lab, homelab: Homelab, via: str, settings: dict[str, str], tags: str, exit_code: int
) -> None:
    lab.reset("half-built")
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, tags=tags)
    before = lab.snapshot()

    run = homelab("--via", via, **settings, **NO_JOIN)

    assert run.exit_code == exit_code, run.text
    assert lab.snapshot()["vms"] == before["vms"]
    assert lab.writes == []


def test_half_built_vm_with_a_data_disk_is_kept_and_not_started(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("half-built")
    vmid, _ = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --scsi1 vmdata:8")
    before = lab.snapshot()

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert f"cannot rebuild VM k3s-vm-pve3 (vmid={vmid}): left unfinished by an earlier run" in run.err
    assert "it has the additional disk scsi1" in run.err
    assert lab.snapshot()["vms"] == before["vms"]


def test_vm_still_being_created_by_an_interrupted_run_is_awaited_and_not_created_twice(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    params = {"vmid": "100", "name": "k3s-vm-pve3", "tags": "homelab;homelab-unfinished", "scsi0": "vmdata:8"}
    lab.fault("slow-tasks", kind="qmcreate", seconds=500)
    begun = requests.post(
        f"https://{lab.network.node(3)}:{lab.env['PROXMOX_PORT']}/api2/json/nodes/pve3/qemu",
        data=params,
        headers={"Authorization": f"PVEAPIToken={lab.env['API_TOKEN']}"},
        verify=lab.env["PROXMOX_CA_BUNDLE"],
        timeout=60,
    )
    assert begun.ok
    others = {"NODE_ENABLED_1": "0", "NODE_ENABLED_2": "0", **NO_JOIN}

    too_early = homelab("--via", via, **others)

    assert too_early.exit_code == 1, too_early.text
    assert "a VM is being created on pve3: the task qmcreate is running for VM 100" in too_early.err
    assert len(lab.writes) == 1

    lab.shell("pve3", "sleep 1000; sleep 1000")
    assert homelab("--via", via, **others).exit_code == 0
    assert {vmid: vm["config"]["tags"] for vmid, vm in lab.snapshot()["vms"].items()} == {100: "homelab"}
