"""Selecting nodes and VMs by name: --node, --replace and --force-replace."""

from __future__ import annotations

import json

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.interruptions import tags
from support.scenarios.world import (
    ALL_MEMBERS,
    NO_JOIN,
    change,
    never_joined,
    nodes_with_running_vm,
    power_off,
    ready_members,
    system_disk,
    uuids,
    vm_on,
)

# --- --node ------------------------------------------------------------------------------------------------------


@pytest.mark.core
def test_only_the_named_node_is_processed(lab: Lab, homelab: Homelab, via: str) -> None:
    run = homelab("--via", via, "--node", "pve2", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve2"]
    assert "1 of 1 VM running" in run.out


def test_two_stopped_vms_count_as_a_power_cut_even_if_only_one_is_selected(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    power_off(lab, "pve2", "pve3")
    before = uuids(lab)

    run = homelab("--node", "pve3", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve3"]
    assert "probably after a power cut" in run.out


def test_problems_on_unselected_nodes_do_not_affect_the_run(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.fault("node-down", node="pve3")

    run = homelab("--node", "pve1", "--node", "PVE2", CPU_RATIO_3="lots")

    assert run.exit_code == 0, run.text
    assert "pve3" not in run.text


def test_run_for_one_node_that_fails_is_partly_done_while_another_vm_runs(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.fault("node-down", node="pve3")

    run = homelab("--node", "pve3")

    assert run.exit_code == 3, run.text
    assert ": 0 of " in run.out


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (
            ("--node", "pve9"),
            "no VM or host is named pve9: the valid names are pve1, pve2, pve3",
        ),
        (
            ("--replace", "vm"),
            "no VM or host is named vm: the valid names are pve1, pve2, pve3",
        ),
        (("--node", "pve1", "--replace", "pve2"), "--replace pve2 is not among the nodes of this run"),
        (("--cron", "--replace", "pve1"), "cannot be used with --cron"),
        (("--cron", "--force-replace", "pve1"), "cannot be used with --cron"),
    ],
)
def test_invalid_names_exit_with_2_and_contact_nothing(
    lab: Lab, homelab: Homelab, words: tuple[str, ...], said: str
) -> None:
    run = homelab(*words)

    assert run.exit_code == 2
    assert said in run.err
    assert lab.requests == []


# --- --replace ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("via", "name"), [("api", "pve3"), ("ssh", "k3s-vm-pve3")])
def test_running_vm_is_rebuilt_on_request(lab: Lab, homelab: Homelab, via: str, name: str) -> None:
    lab.reset("healthy")
    before = uuids(lab)

    run = homelab("--via", via, "--replace", name)

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != before[102]
    assert {vmid: uuid for vmid, uuid in uuids(lab).items() if vmid != 102} == {100: before[100], 101: before[101]}
    assert "VM k3s-vm-pve3 (vmid=102) rebuilt (running; rebuild requested)" in run.out
    assert ready_members(lab) == ALL_MEMBERS


def test_requested_rebuild_is_shown_in_the_plan_first(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")

    run = homelab("--replace", "pve3", "--dry-run", "--json")

    pve3 = json.loads(run.out)["nodes"][2]
    assert (pve3["action"], pve3["rule"]) == ("replace", "--replace")
    assert pve3["size"]["cores"] >= 1
    assert lab.writes == []


def test_vm_rebuilt_within_a_day_is_only_started_unless_a_rebuild_is_requested(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, via: str
) -> None:
    lab.reset("stopped")
    never_joined(lab)
    assert homelab("--via", via, **NO_JOIN).exit_code == 0
    power_off(lab, "pve3")
    before = uuids(lab)
    shared_clock.advance(7200)

    started = homelab("--via", via, **NO_JOIN)
    assert started.exit_code == 0, started.text
    assert uuids(lab) == before
    assert "started (VM is stopped, and it was already rebuilt less than 24 hours ago)" in started.out
    assert "rebuild k3s-vm-pve3" in started.err
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]

    named = homelab("--via", via, "--replace", "pve3", **NO_JOIN)
    assert named.exit_code == 0, named.text
    assert uuids(lab)[102] != before[102]


def test_io_error_does_not_block_the_rebuild_of_a_named_vm(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("unknown")
    never_joined(lab)
    before = uuids(lab)

    run = homelab("--via", via, "--replace", "pve3", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != before[102]
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]


def test_vm_that_a_user_names_keeps_its_protection_disks_hardware_and_snapshots(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("healthy")
    lab.shell("pve3", "qm snapshot 102 before-upgrade")
    change(lab, 102, scsi1="vmdata:8", hostpci0="0000:01:00.0", protection="1")
    vm = vm_on(lab, "pve3")[1]
    kept = {key: vm["config"][key] for key in ("scsi1", "protection", "smbios1", "net0")}

    run = homelab("--via", via, "--replace", "pve3")

    assert run.exit_code == 0, run.text
    config = vm_on(lab, "pve3")[1]["config"]
    assert {key: config[key] for key in kept} == kept
    assert config["hostpci0"] == "0000:01:00.0"
    assert config["unused0"] == system_disk(vm)
    assert "before-upgrade" in lab.shell("pve3", "pvesh get /nodes/pve3/qemu/102/snapshot")
    assert ready_members(lab) == ALL_MEMBERS


def test_vm_marked_to_keep_stays_running_despite_a_rebuild_request(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    change(lab, 102, tags="homelab;homelab-keep")
    before = uuids(lab)

    run = homelab("--via", via, "--replace", "pve3")

    assert run.exit_code == 3, run.text
    assert "cannot rebuild VM k3s-vm-pve3 (vmid=102): it has the tag homelab-keep" in run.err
    assert "rebuild k3s-vm-pve3 --force" in run.err
    assert uuids(lab) == before
    assert ": 3 of " in run.out
    assert lab.writes == []


@pytest.mark.parametrize(("disks", "said"), [(2, "Start the servers that are down"), (1, "it is or was a k3s server")])
def test_k3s_guards_block_even_a_forced_rebuild_of_a_server(lab: Lab, homelab: Homelab, disks: int, said: str) -> None:
    lab.reset("stopped-server", disks=disks)
    before = uuids(lab)

    run = homelab("--node", "pve2", "--force-replace", "pve2")

    assert run.exit_code == 3, run.text
    assert uuids(lab) == before
    assert said in run.err


def test_lack_of_space_leaves_the_vm_running(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    before = uuids(lab)

    run = homelab("--replace", "pve3", IMG_STORAGE_3="tank")

    assert run.exit_code == 3, run.text
    assert "storage tank does not exist" in run.err
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS


# --- --force-replace ---------------------------------------------------------------------------------------------


def test_vm_marked_to_keep_is_rebuilt_when_forced(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    never_joined(lab)
    change(lab, 102, tags="homelab-keep")
    before = uuids(lab)

    look = homelab("--via", via, "--force-replace", "pve3", "--dry-run", **NO_JOIN)
    run = homelab("--via", via, "--force-replace", "pve3", **NO_JOIN)

    assert "; forced" in look.out
    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != before[102]
    assert tags(lab)[102] == "homelab;homelab-keep"


@over_api_and_ssh
@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("qm set 102 --lock backup", "it is locked (backup)"),
        ("pvesh create /cluster/ha/resources --sid vm:102", "it is managed by Proxmox HA"),
    ],
    ids=["lock", "ha"],
)
def test_lock_and_ha_guards_cannot_be_overridden(
    lab: Lab, homelab: Homelab, via: str, command: str, reason: str
) -> None:
    lab.reset("healthy")
    lab.shell("pve3", command)
    before = uuids(lab)

    run = homelab("--via", via, "--force-replace", "pve3", **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert f"): {reason}" in run.err and "cannot rebuild VM " in run.err
    assert uuids(lab) == before
