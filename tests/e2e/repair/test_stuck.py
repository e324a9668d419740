"""VMs that are stopped, paused, deleted, half built or in an unknown state, and recovery from a power cut."""

from __future__ import annotations

import json
import re

import pytest

from pvelab.lab import Lab
from support.output import cures
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.interruptions import tags
from support.scenarios.world import (
    ALL_MEMBERS,
    cannot_move_data,
    change,
    giving_up,
    k3s,
    nodes_with_running_vm,
    power_off,
    ready_members,
    servers,
    system_disk,
    uuid_of,
    uuids,
    vm_on,
    voters,
)


@over_api_and_ssh
@pytest.mark.parametrize("seed", ["stopped", "paused"])
@pytest.mark.core
@pytest.mark.quick
def test_stopped_agent_is_rebuilt_and_becomes_ready(lab: Lab, homelab: Homelab, via: str, seed: str) -> None:
    lab.reset(seed)
    vmid, before = vm_on(lab, "pve3")

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    new_vmid, after = vm_on(lab, "pve3")
    assert new_vmid == vmid
    assert uuid_of(after) == uuid_of(before)
    assert system_disk(after) != system_disk(before) == after["config"]["unused0"]
    assert after["config"]["net0"] == before["config"]["net0"], "it keeps its MAC address"
    assert after["status"] == "running"
    assert ready_members(lab) == ALL_MEMBERS
    assert k3s(lab)["nodes"]["k3s-vm-pve3"]["uuid"] == uuid_of(after)
    assert "k3s-vm-pve3" not in servers(lab)


@pytest.mark.core
def test_rebuild_leaves_other_vms_untouched(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    before = {vmid: vm for vmid, vm in lab.snapshot()["vms"].items() if vm["node"] != "pve3"}

    homelab("--via", via)

    assert {vmid: lab.snapshot()["vms"][vmid] for vmid in before} == before


def test_stopped_one_disk_server_is_rebuilt_after_an_etcd_snapshot_and_votes_again(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("stopped-server", disks=1)
    cannot_move_data(lab)
    before = uuids(lab)

    run = homelab(*giving_up("pve1"), "--via", via)

    assert run.exit_code == 0, run.text
    assert "VM k3s-vm-pve1 (vmid=100) rebuilt (VM is stopped)" in run.out
    assert {vmid for vmid, uuid in uuids(lab).items() if uuid != before[vmid]} == {100}
    assert ready_members(lab) == ALL_MEMBERS
    assert voters(lab) == ["k3s-server", "k3s-vm-pve1", "k3s-vm-pve2"]
    assert "homelab" not in lab.shell("k3s-vm-pve2", "ls /var/lib/rancher/k3s/server/db/snapshots 2>&1 || true")
    assert lab.shell("k3s-server", "ls /var/lib/rancher/k3s/server/db/snapshots").strip()
    assert tags(lab)[100] == "homelab;homelab-server"


@pytest.mark.parametrize(("command", "state"), [("qm stop", "stopped"), ("qm suspend", "paused")])
@pytest.mark.parametrize("is_first_run", [False, True], ids=["known", "first-run"])
def test_only_k3s_server_with_one_disk_recovers_although_k3s_is_unreachable_meanwhile(
    lab: Lab, homelab: Homelab, command: str, state: str, is_first_run: bool
) -> None:
    lab.reset("self-founded", servers=1, disks=1)
    if not is_first_run:
        assert homelab("--cron", BACKUP_DIR="off").exit_code == 0
    before = uuids(lab)
    lab.shell("pve1", f"{command} 100")

    planned, status, doctor, run = homelab("plan"), homelab("status"), homelab("doctor"), homelab()

    action, is_server = ("start", "it may be a k3s server") if is_first_run else ("rebuild", "it is the k3s server")
    assert re.search(rf"k3s-vm-pve1  {action} +VM is {state}; .*{is_server}", planned.out)
    assert (planned.exit_code, run.exit_code) == (0, 0), planned.text + run.text
    assert "FAILED" not in planned.out
    assert " start k3s-vm-pve1\n" in status.out
    assert " start k3s-vm-pve1\n" in doctor.out
    assert run.err.count("warning: ") == run.err.count("warning: k3s has only one server") == 1
    assert (uuids(lab) == before) is is_first_run


def test_first_run_that_has_to_start_the_only_server_remembers_it(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1, disks=1)
    lab.shell("pve1", "qm set 100 --tags homelab; qm stop 100")
    assert homelab().exit_code == 0
    lab.shell("pve1", "qm stop 100")

    planned = homelab("plan")

    assert re.search(r"k3s-vm-pve1  rebuild  VM is stopped; .*it is the k3s server", planned.out), planned.text


def test_agents_wait_for_their_only_server_however_long_its_rebuild_takes(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    lab.fault("slow-imports", seconds=240)
    lab.shell("pve1", "qm stop 100")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert "VM k3s-vm-pve1 (vmid=100) rebuilt" in run.out
    assert ready_members(lab) == {"k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"}


@pytest.mark.core
def test_server_vm_with_one_disk_that_is_down_while_another_voter_is_down_too_is_started(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("stopped-server", disks=1)
    lab.shell("k3s-vm-pve2", "systemctl stop k3s")
    lab.shell("k3s-server", "sleep 60")
    before = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert "VM k3s-vm-pve1 (vmid=100) started" in run.out
    assert ready_members(lab) == ALL_MEMBERS


@pytest.mark.parametrize(("words", "result"), [((), "started"), (("--replace", "pve1"), "rebuilt")])
def test_server_vm_that_is_down_while_another_voter_is_down_too_comes_back_as_the_same_voter(
    lab: Lab, homelab: Homelab, words: tuple[str, ...], result: str
) -> None:
    lab.reset("stopped-server")
    lab.shell("k3s-vm-pve2", "systemctl stop k3s")
    lab.shell("k3s-server", "sleep 60")
    members = k3s(lab)["members"]

    run = homelab(*words)

    assert run.exit_code == 0, run.text
    assert f"VM k3s-vm-pve1 (vmid=100) {result}" in run.out
    assert (k3s(lab)["members"], k3s(lab)["lost_writes"], ready_members(lab)) == (members, [], ALL_MEMBERS)


@pytest.mark.parametrize("state", ["io-error", "internal-error", "guest-panicked", "prelaunch"])
def test_vm_in_an_unknown_state_is_kept_and_reported(lab: Lab, homelab: Homelab, via: str, state: str) -> None:
    lab.reset("unknown", state=state)
    before = lab.snapshot()

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert state in run.text
    assert cures(run.err)
    assert lab.snapshot()["vms"] == before["vms"]
    assert lab.writes == []


@pytest.mark.core
def test_locked_vm_that_is_down_is_kept_and_reported(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, lock="backup")

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert "locked (backup)" in run.text
    assert lab.writes == []


@pytest.mark.core
def test_after_a_power_cut_all_vms_are_started_and_none_deleted(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("power-cut")
    before = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert ready_members(lab) == ALL_MEMBERS


def boot_ids(lab: Lab) -> dict[str, str]:
    nodes = json.loads(lab.shell("k3s-server", "kubectl get nodes -o json"))["items"]
    return {node["metadata"]["name"]: node["status"]["nodeInfo"]["bootID"] for node in nodes}


def test_stale_ready_status_is_not_trusted(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    power_off(lab, "pve2", "pve3")
    assert ready_members(lab) == ALL_MEMBERS, "k3s has not noticed yet"
    before = boot_ids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    have_reported = {name for name, boot_id in boot_ids(lab).items() if boot_id != before[name]}
    assert have_reported == {"k3s-vm-pve2", "k3s-vm-pve3"}
    assert ready_members(lab) == ALL_MEMBERS


@over_api_and_ssh
def test_within_ten_minutes_of_a_host_boot_vms_with_onboot_are_left_alone(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("power-cut", host_uptime_s=300)
    before = lab.snapshot()["vms"]

    run = homelab("--via", via)

    assert run.exit_code == 1, run.text
    assert "Proxmox starts the VM automatically" in run.text
    assert lab.snapshot()["vms"] == before
    assert lab.writes == []


def test_vm_deleted_manually_comes_back_as_a_member(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    vmid, before = vm_on(lab, "pve3")

    deleted = homelab.delete("pve3", str(vmid), "--yes", "--via", via)

    assert deleted.exit_code == 0, deleted.text
    assert vmid not in lab.snapshot()["vms"]
    assert "k3s-vm-pve3" not in k3s(lab)["nodes"]
    run = homelab("--via", via)
    assert run.exit_code == 0, run.text
    _, after = vm_on(lab, "pve3")
    assert uuid_of(after) != uuid_of(before)
    assert ready_members(lab) == ALL_MEMBERS


def test_half_built_vm_of_an_interrupted_run_is_created_again(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("half-built")

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    names = [vm["config"]["name"] for vm in lab.snapshot()["vms"].values()]
    assert sorted(names) == ["k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"]
    assert all("homelab-unfinished" not in vm["config"]["tags"] for vm in lab.snapshot()["vms"].values())
