"""VMIDs that another user takes first, or that have leftover volumes."""

from __future__ import annotations

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.world import NO_JOIN, before, twin

# --- VMIDs -------------------------------------------------------------------------------------------------------


@over_api_and_ssh
def test_vmid_taken_by_another_user_at_the_last_moment_is_left_to_them(lab: Lab, homelab: Homelab, via: str) -> None:
    before(lab, "POST /nodes/pve1/qemu", lambda: twin(lab, 100, "pve2", "theirs"))

    run = homelab("--via", via, NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 0, run.text
    vms = lab.snapshot()["vms"]
    assert {vmid: vm["config"]["name"] for vmid, vm in vms.items()} == {100: "theirs", 101: "k3s-vm-pve1"}


def test_no_other_vmid_is_used_if_the_configured_one_is_taken_during_the_run(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    before(lab, "POST /nodes/pve1/qemu", lambda: twin(lab, 300, "pve2", "theirs"))

    run = homelab("--via", via, VMID_1="300", NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert "VM 300 already exists" in run.err
    assert [vm["config"]["name"] for vm in lab.snapshot()["vms"].values()] == ["theirs"]


def test_vmid_that_proxmox_does_not_give_out_again_is_replaced_unless_env_sets_it(lab: Lab, homelab: Homelab) -> None:
    refusal = "unable to create VM 100 - guest ID 100 was used before"
    lab.fault("on", do="error", method="POST", path="/nodes/pve1/qemu", status=500, text=refusal, times=2)
    one_vm = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0", **NO_JOIN}

    refused = homelab(VMID_1="100", **one_vm)
    run = homelab(**one_vm)

    assert (refused.exit_code, "Set VMID_n to a new ID" in refused.err) == (1, True), refused.text
    assert (run.exit_code, list(lab.snapshot()["vms"])) == (0, [101]), run.text


def test_creation_fails_if_every_chosen_vmid_is_taken_first(lab: Lab, homelab: Homelab, via: str) -> None:
    def take() -> None:
        vmid = max(lab.snapshot()["vms"], default=99) + 1
        twin(lab, vmid, "pve2", f"theirs-{vmid}")

    before(lab, "POST /nodes/pve1/qemu", take, each=True)

    run = homelab("--via", via, NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert "pve1: cannot find a free VMID" in run.err
    assert "k3s-vm-pve1" not in {vm["config"]["name"] for vm in lab.snapshot()["vms"].values()}


def test_vmids_with_leftover_volumes_are_skipped(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.shell("pve1", "pvesm alloc local-lvm 100 vm-100-disk-7 1G && pvesm alloc local-lvm 101 vm-101-disk-7 1M")

    run = homelab("--via", via, NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert list(lab.snapshot()["vms"]) == [102]
    assert "local-lvm:vm-100-disk-7" in lab.snapshot()["volumes"]["pve1/local-lvm"]


def test_storage_is_named_if_every_vmid_has_leftovers(lab: Lab, homelab: Homelab, via: str) -> None:
    for vmid in range(100, 122):
        lab.shell("pve1", f"pvesm alloc local-lvm {vmid} vm-{vmid}-disk-7 1G")

    run = homelab("--via", via, NODE_ENABLED_2="0", NODE_ENABLED_3="0", **NO_JOIN)

    assert run.exit_code == 1, run.text
    assert (
        "pve1: cannot find a VMID without leftover volumes: "
        "deleted VMs have left volumes on local-lvm, starting at VMID 100" in run.err
    )
    assert "pvesm free VOLUME" in run.err
    assert lab.snapshot()["vms"] == {}
