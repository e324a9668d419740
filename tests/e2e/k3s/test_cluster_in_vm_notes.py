"""VMs record which cluster they belong to, for machines that do not know it."""

import shutil

import pytest

from support.scenarios.harness import with_one_disk
from support.scenarios.two_clusters import OUTSIDE, hash_of, noted_clusters, vms_in_the_other
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    change,
    nodes_with_running_vm,
    power_off,
    ready_members,
    uuids,
    vm_on,
    work_on,
)


def lose_memory(homelab):
    """Delete the local state, as on a machine that has never seen this setup."""
    shutil.rmtree(homelab.home / "state")


def as_left_by_an_earlier_version(lab):
    """Keep the role tags, but remove the cluster from the notes."""
    for vmid, role in {100: "server", 101: "server", 102: "agent"}.items():
        change(lab, vmid, description="", tags=f"homelab;homelab-{role}")


def take_away_node(lab):
    """Delete the Node of a stopped VM."""
    power_off(lab, "pve3")
    lab.shell(OUTSIDE, f"kubectl delete node {NAME}")


@pytest.mark.parametrize("left", [None, as_left_by_an_earlier_version], ids=["noted", "only tagged"])
@with_one_disk
def test_machine_without_state_identifies_the_cluster_from_its_vms(lab, homelab, other, left):
    lose_memory(homelab)
    if left:
        left(lab)
    power_off(lab, "pve3")
    before = uuids(lab)

    run = homelab(**other)

    assert run.exit_code == 3, run.text
    assert "K3S_EXISTING_NODE_IP points to another k3s cluster" in run.err
    assert uuids(lab) == before
    assert vms_in_the_other(lab) == set()
    lab.shell(NAME, "sleep 60")
    right = homelab()
    assert right.exit_code == 0, right.text


@pytest.mark.parametrize(
    ("notes", "tags", "said"),
    [
        ("homelab: member of k3s cluster 0123456789ab", "homelab", "k3s cluster 0123456789ab, not of the one at {}"),
        ("", "homelab;homelab-agent", "a k3s cluster, but the one at {} does not know it"),
    ],
    ids=["noted", "only tagged"],
)
def test_vm_that_may_be_a_member_elsewhere_is_started_not_deleted(lab, homelab, via, notes, tags, said):
    lab.reset("healthy", disks=1)
    take_away_node(lab)
    change(lab, 102, description=notes, tags=tags)
    before = uuids(lab)

    run = homelab("--via", via)

    assert f"it is a member of {said.format(lab.env['K3S_EXISTING_NODE_IP'])}" in run.err
    assert "lab.env forget-cluster" in run.err
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    power_off(lab, "pve3")
    change(lab, 102, description=notes, tags=tags)
    lab.shell(OUTSIDE, f"kubectl delete node {NAME} --ignore-not-found")
    assert homelab("forget-cluster", "--yes", "--via", via).exit_code == 0
    assert homelab("--via", via).exit_code == 0
    assert uuids(lab)[102] != before[102]
    assert ready_members(lab) == ALL_MEMBERS


def test_member_whose_node_was_deleted_is_rebuilt(lab, homelab, via):
    lab.reset("healthy")
    take_away_node(lab)
    before = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != before[102]
    assert ready_members(lab) == ALL_MEMBERS


def test_member_that_lacks_the_note_gets_it_once(lab, homelab, via):
    lab.reset("healthy", disks=1)
    as_left_by_an_earlier_version(lab)
    change(lab, 100, description="rack 2")

    assert homelab("--via", via).exit_code == 0

    assert noted_clusters(lab) == {hash_of(lab, OUTSIDE)}
    assert lab.snapshot()["vms"][100]["config"]["description"].startswith("rack 2\n\nhomelab: member of")
    written = len(lab.writes)
    assert homelab("--via", via).exit_code == 0
    assert len(lab.writes) == written


def test_member_of_which_nothing_was_noted_gets_its_role_and_cluster_once(lab, homelab):
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, tags="homelab;mine", description="")

    run = homelab()

    assert run.exit_code == 0, run.text
    assert vm_on(lab, "pve3")[1]["config"]["tags"] == "homelab;homelab-agent;mine"
    written = len(work_on(lab))
    assert homelab().exit_code == 0
    assert len(work_on(lab)) == written
