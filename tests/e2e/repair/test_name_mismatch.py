"""If a node already has its VM under a different name from that in .env, no second VM is created."""

import pytest

from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    NO_JOIN,
    ONLY_PVE3,
    assert_untouched,
    change,
    nodes_with_running_vm,
    ready_members,
    take_out,
    until_not_ready,
    vm_on,
)

THREE = ["pve1", "pve2", "pve3"]


def vms(lab):
    return sorted((vm["node"], vm["config"]["name"]) for vm in lab.snapshot()["vms"].values())


def test_no_vm_is_created_beside_a_member_whose_name_is_no_longer_configured(homelab, lab, via):
    lab.reset("healthy")
    before = lab.snapshot()
    renamed = {"VM_NAME_3": "k3s-gpu"}

    for arguments, exit_code in (((), 3), (("--dry-run",), 3), (("doctor",), 1)):
        run = homelab(*arguments, "--via", via, **renamed)
        assert run.exit_code == exit_code, run.text
        assert "VM k3s-vm-pve3 (vmid=102) is left unchanged: .env expects k3s-gpu on pve3" in run.text
        assert "set VM_NAME_3=k3s-vm-pve3" in run.text

    assert_untouched(lab, before)
    assert homelab("--via", via, VM_NAME_3="k3s-vm-pve3").exit_code == 0


@pytest.mark.parametrize("is_host_named", [True, False])
def test_node_with_a_different_name_in_proxmox_keeps_its_vm(homelab, lab, via, is_host_named):
    lab.reset("healthy")
    before, host = lab.snapshot(), lab.network.node(1)
    written = {"NODE_1": "proxmox1", "NODE_HOST_1": host} if is_host_named else {"NODE_1": host, "NODE_HOST_1": None}
    cured = {"NODE_1": "pve1", "NODE_HOST_1": host}

    run = homelab("--via", via, **written)

    assert run.exit_code == 3, run.text
    assert (
        f"VM k3s-vm-pve1 (vmid=100) is left unchanged: this Proxmox host is named pve1, not {written['NODE_1']}"
        in run.err
    )
    assert "Set NODE_1=pve1" in run.err
    assert (f"NODE_HOST_1={host}" in run.err, "VM_NAME_1" in run.err) == (not is_host_named, False)
    assert_untouched(lab, before)
    assert homelab("--via", via, **cured).exit_code == 0


@pytest.mark.parametrize("seed", ["bare", "fresh"])
def test_typo_in_a_node_name_is_reported_before_the_first_vm_is_created(homelab, lab, via, seed):
    lab.reset(seed)
    slip = {"NODE_2": "pv2", "NODE_HOST_2": lab.network.node(2)}

    for arguments, exit_code in ((("doctor",), 1), (("--dry-run",), 3), (("--node", "pv2"), 1)):
        run = homelab(*arguments, "--via", via, **slip)
        assert run.exit_code == exit_code, run.text
        assert "this Proxmox host is named pve2, not pv2" in run.text
        assert "Set NODE_2=pve2 in .env. To name the VM k3s-vm-pv2 anyway, set VM_NAME_2=k3s-vm-pv2" in run.text

    assert lab.snapshot()["vms"] == {}
    assert homelab("--via", via, "--node", "pv2", **slip, **NO_JOIN, VM_NAME_2="k3s-vm-pv2").exit_code == 0
    assert ("pve2", "k3s-vm-pv2") in vms(lab)


def test_vm_is_matched_by_name_even_if_its_node_name_is_wrong(homelab, lab):
    """The VM may have been running for a year."""
    lab.reset("healthy", without="pve1")
    host = lab.network.node(1)
    assert homelab(NODE_1="proxmox1", NODE_HOST_1=host, VM_NAME_1="k3s-vm-proxmox1").exit_code == 0
    before = lab.snapshot()

    again = homelab(NODE_1="proxmox1", NODE_HOST_1=host)

    assert again.exit_code == 0, again.text
    assert ("pve1", "k3s-vm-proxmox1") in vms(lab)
    assert lab.snapshot()["vms"] == before["vms"]
    vmid, _ = vm_on(lab, "pve1")
    lab.shell("pve1", f"qm stop {vmid} && qm destroy {vmid}")
    until_not_ready(lab, "k3s-vm-proxmox1")
    assert homelab(NODE_1="proxmox1", NODE_HOST_1=host).exit_code == 0
    assert ("pve1", "k3s-vm-proxmox1") in vms(lab)


def test_only_vm_under_another_name_still_counts_as_running(homelab, lab):
    lab.reset("healthy")

    run = homelab(NODE_ENABLED_1="0", NODE_ENABLED_2="0", VM_NAME_3="k3s-gpu")

    assert run.exit_code == 3, run.text


def test_vm_that_was_renamed_in_proxmox_gets_its_name_back(homelab, lab, via):
    lab.reset("healthy")
    lab.shell("pve3", "qm set 102 --name renamed")

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    assert "on pve3:\n    qm set 102 --name k3s-vm-pve3" in run.err
    assert [node for node, _ in vms(lab)] == THREE
    lab.shell("pve3", "qm set 102 --name k3s-vm-pve3")
    assert homelab("--via", via).exit_code == 0


def test_manually_created_member_counts_as_the_vm_of_its_node(homelab, lab, via):
    lab.reset("healthy")
    change(lab, 102, tags="")
    before = lab.snapshot()

    run = homelab("--via", via, VM_NAME_3="k3s-gpu")

    assert run.exit_code == 3, run.text
    assert "set VM_NAME_3=k3s-vm-pve3" in run.err
    assert_untouched(lab, before)


def somebody_elses(lab):
    lab.shell("pve3", "qm create 300 --name router --tags dmz")


def put_aside(lab):
    """Remove the VM from the cluster, stop it, and mark it to be left alone."""
    lab.reset("healthy")
    take_out(lab, NAME)
    lab.shell("pve3", "qm stop 102 && qm set 102 --name before --tags 'homelab;homelab-keep'")


def throwaway(lab):
    lab.shell("pve3", "qm create 300 --name homelab-probe --tags homelab-unfinished")


def template(lab):
    lab.shell("pve3", "qm create 300 --name golden --tags homelab && qm template 300")


@pytest.mark.parametrize("there", [somebody_elses, put_aside, throwaway, template])
def test_vm_that_belongs_to_no_node_is_ignored(homelab, lab, via, there):
    there(lab)

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert "pve3" in nodes_with_running_vm(lab)
    assert NAME in ready_members(lab)


def test_name_of_a_member_converted_to_a_template_is_free_for_a_new_vm(homelab, lab, via):
    lab.reset("healthy")
    assert homelab().exit_code == 0
    lab.shell("pve3", "qm stop 102 && qm template 102 && qm set 102 --name golden")
    until_not_ready(lab, NAME)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == THREE
    assert ready_members(lab) == ALL_MEMBERS


def test_migrated_vm_still_belongs_to_its_block(homelab, lab, via):
    """pve2 gets its own VM although it hosts that of pve1, and pve1 gets no second VM."""
    lab.reset("healthy", without="pve2")
    lab.move_vm(100, "pve2")

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert "is healthy, skipping. (it runs on pve2 instead of pve1 and stays there)" in run.out
    assert vms(lab) == [("pve2", "k3s-vm-pve1"), ("pve2", "k3s-vm-pve2"), ("pve3", "k3s-vm-pve3")]


def test_configuring_a_free_vmid_creates_an_additional_vm(homelab, lab):
    lab.reset("healthy")

    run = homelab(VM_NAME_3="k3s-gpu", VMID_3="150", VM_MEMORY_3="2048")

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == ALL_MEMBERS | {"k3s-gpu"}
