"""Which VMs are deliberately left alone, which are only started, and how many are rebuilt."""

from __future__ import annotations

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.unjoined_vm import forget_join
from support.scenarios.world import (
    NO_JOIN,
    ONLY_PVE3,
    assert_untouched,
    change,
    never_joined,
    nodes_with_running_vm,
    power_off,
    ready_members,
    take_out,
    uuids,
    vm_on,
)

# --- kept by choice ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("settings", "tags", "reason"),
    [
        pytest.param({"STOPPED_VM": "keep"}, "homelab", "STOPPED_VM=keep", id="setting"),
        pytest.param({}, "homelab;homelab-keep", "it has the tag homelab-keep", id="tag"),
        pytest.param({"NODE_ENABLED_3": "0"}, "homelab", "NODE_ENABLED_3=0", id="disabled"),
    ],
)
@pytest.mark.parametrize("seed", ["stopped", "paused"])
def test_deliberately_stopped_vm_is_kept_and_the_run_succeeds(
    lab: Lab, homelab: Homelab, via: str, seed: str, settings: dict[str, str], tags: str, reason: str
) -> None:
    lab.reset(seed)
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, tags=tags)
    before = lab.snapshot()

    run = homelab("--via", via, **settings)

    assert run.exit_code == 0, run.text
    assert f"VM k3s-vm-pve3 (vmid={vmid}) is left unchanged: VM is {seed}; {reason}" in run.out
    assert_untouched(lab, before)


def test_nothing_is_created_on_a_disabled_node(lab: Lab, homelab: Homelab, via: str) -> None:
    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert "disabled in .env (NODE_ENABLED_2=0)" in run.out


@over_api_and_ssh
@pytest.mark.parametrize("seed", ["stopped", "paused"])
def test_stopped_vm_start_setting_starts_the_vm_unchanged(lab: Lab, homelab: Homelab, via: str, seed: str) -> None:
    lab.reset(seed)
    before = uuids(lab)

    run = homelab("--via", via, STOPPED_VM="start")

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert "k3s-vm-pve3 (vmid=102) started" in run.out
    assert "STOPPED_VM=start" in run.out


@pytest.mark.parametrize("seed", ["healthy", "unknown"])
def test_vm_of_a_disabled_node_is_left_alone_whatever_its_state(
    lab: Lab, homelab: Homelab, via: str, seed: str
) -> None:
    lab.reset(seed)
    if seed == "healthy":
        take_out(lab, "k3s-vm-pve3")
    before = lab.snapshot()["vms"]

    run = homelab("--via", via, NODE_ENABLED_3="0")

    assert run.exit_code == 0, run.text
    assert lab.snapshot()["vms"] == before
    assert "k3s-vm-pve3" not in ready_members(lab) or seed == "unknown"
    assert "VM k3s-vm-pve3 (vmid=102) is left unchanged: " in run.out
    assert "; NODE_ENABLED_3=0" in run.out


# --- how many ----------------------------------------------------------------------------------------------------


@pytest.mark.core
def test_vm_is_started_if_no_rebuild_is_allowed(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    forget_join(lab)
    before = uuids(lab)

    run = homelab("--via", via, MAX_REPLACEMENTS="0", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert "MAX_REPLACEMENTS=0 has been reached" in run.out
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]


@pytest.mark.core
def test_two_vms_down_at_once_are_started_not_rebuilt(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    power_off(lab, "pve2", "pve3")
    before = uuids(lab)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert run.out.count("probably after a power cut") == 2


def test_vm_that_is_down_on_another_node_counts_among_those_that_are_down(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    lab.shell("pve1", "qm set 100 --delete net1")
    lab.power_off(100)
    lab.shell("pve1", "qm migrate 100 pve3 --targetstorage vmdata")
    lab.shell("pve3", "qm set 100 --memory 2048")
    before = uuids(lab)

    run = homelab("--via", via, **NO_JOIN)

    assert (run.exit_code, uuids(lab)) == (0, before), run.text
    assert run.out.count("probably after a power cut") == 2


def test_vms_that_fail_to_start_after_a_power_cut_are_rebuilt_next_run_up_to_the_limit(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("power-cut")
    never_joined(lab)
    before = uuids(lab)
    for vmid in (101, 102):
        change(lab, vmid, cores="64")

    first = homelab("--via", via, **NO_JOIN)

    assert (first.exit_code, uuids(lab)) == (3, before), first.text
    assert first.err.count("): MAX ") == 2
    assert first.err.count("Otherwise, the next manual run will rebuild the VM.") == 2

    plan = homelab("plan", "--via", via, **NO_JOIN)
    run = homelab("--via", via, **NO_JOIN)

    assert "k3s-vm-pve2  rebuild  VM is stopped, probably after a power cut; its last start failed" in plan.out
    assert "k3s-vm-pve3  start " in plan.out
    assert "MAX_REPLACEMENTS=1 has been reached" in plan.out
    assert run.exit_code == 3, run.text
    assert [vmid for vmid, uuid in uuids(lab).items() if uuid != before[vmid]] == [101]
    assert nodes_with_running_vm(lab) == ["pve1", "pve2"]


def test_vm_repaired_after_a_failed_start_is_started_not_rebuilt(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("power-cut")
    forget_join(lab)
    before = uuids(lab)
    change(lab, 102, cores="64")
    assert homelab("--via", via, **NO_JOIN).exit_code == 3

    change(lab, 102, cores="1")
    run = homelab("--via", via, **NO_JOIN)

    assert (run.exit_code, uuids(lab)) == (0, before), run.text
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]


@pytest.mark.parametrize("missing", [{"memory": "999999"}, {"net0": "virtio=BC:24:11:00:00:03,bridge=vmbr9"}])
@pytest.mark.parametrize("seed", ["stopped", "power-cut"])
def test_vm_that_lacks_a_host_resource_is_only_started_unless_a_rebuild_is_requested(
    lab: Lab, homelab: Homelab, seed: str, missing: dict[str, str]
) -> None:
    lab.reset(seed)
    forget_join(lab)
    before = uuids(lab)
    change(lab, 102, **missing)

    runs = [homelab(STOPPED_VM="start", **NO_JOIN) for _ in range(2)]
    planned = homelab("plan", **NO_JOIN)

    assert [run.exit_code for run in runs] == [3, 3]
    assert all("To rebuild the VM instead, run:" in run.err and "rebuild k3s-vm-pve3" in run.err for run in runs)
    assert "k3s-vm-pve3  start   VM is stopped" in planned.out, planned.text
    assert uuids(lab) == before
    assert homelab("--replace", "pve3", **NO_JOIN).exit_code == 0
    assert uuids(lab)[102] != before[102]


def test_vm_that_cannot_start_because_of_a_missing_cd_image_is_not_rebuilt(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    lab.reset("power-cut")
    forget_join(lab)
    before = uuids(lab)
    image = "/var/lib/vz/template/iso/rescue.iso"
    lab.shell("pve3", f"touch {image} && qm set 102 --ide3 local:iso/rescue.iso,media=cdrom && rm {image}")

    run = homelab("--via", via, **NO_JOIN)

    assert (run.exit_code, uuids(lab)) == (3, before), run.text
    assert "volume 'local:iso/rescue.iso' does not exist" in run.err
    assert f"poetry run python -m homelab.main --env {homelab.home}/lab.env rebuild k3s-vm-pve3" in run.err


def test_vm_still_starting_after_the_timeout_is_not_rebuilt(lab: Lab, homelab: Homelab) -> None:
    lab.reset("power-cut")
    before = uuids(lab)
    lab.fault("on", do="task-never-ends", method="POST", path="/nodes/pve3/qemu/102/status/start")

    run = homelab("--via", "api", **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert uuids(lab) == before
    assert "cannot start VM k3s-vm-pve3 (vmid=102): task qmstart of VM 102 on pve3: timed out after" in run.err


def test_vm_that_does_not_start_and_keeps_its_os_is_reported(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped")
    vmid, vm = vm_on(lab, "pve3")
    change(lab, vmid, scsi1="vmdata:8", net0=vm["config"]["net0"].replace("vmbr0", "vmbr9"))
    before = uuids(lab)

    run = homelab("--via", via, **NO_JOIN)

    assert run.exit_code == 3, run.text
    assert uuids(lab) == before
    assert f"cannot start VM k3s-vm-pve3 (vmid={vmid})" in run.err
    assert "Create the bridge vmbr9 on the Proxmox host." in run.err
    assert "change NETWORK_IFACES_n and the network interface of this VM" in run.err
    assert "it has the additional disk scsi1" in run.text


@pytest.mark.parametrize(
    ("settings", "problem", "cure"),
    [
        ({"NETWORK_IFACES_3": "vmbr7"}, "bridge vmbr7 is missing", "Create it on pve3"),
        ({"VM_MEMORY_3": "60000"}, "not enough memory for the VM", "Set VM_MEMORY_3"),
        ({"IMG_STORAGE_3": "tank"}, "storage tank does not exist", "Set IMG_STORAGE_3"),
    ],
)
def test_vm_that_cannot_be_rebuilt_is_started_instead(
    lab: Lab, homelab: Homelab, via: str, settings: dict[str, str], problem: str, cure: str
) -> None:
    lab.reset("stopped")
    forget_join(lab)
    before = uuids(lab)

    run = homelab("--via", via, **settings, **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert problem in run.out
    assert cure in run.err
