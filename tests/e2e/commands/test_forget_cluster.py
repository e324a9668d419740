"""After a k3s cluster is recreated, the user confirms this and the VMs join the new one."""

import json
import shutil

import pytest

from support.scenarios.harness import with_one_disk
from support.scenarios.two_clusters import OUTSIDE, hashes, memory_of, silence, vms_in_the_other
from support.scenarios.world import ALL_MEMBERS, NAME, address, change, power_off, ready_members

STOP = "sudo systemctl disable --now k3s"


@with_one_disk
def test_cluster_that_was_rebuilt_is_joined_once_a_user_confirms_that(lab, homelab, other):
    ours, theirs = hashes(lab)
    silence(lab)
    power_off(lab, "pve3")

    told = homelab("forget-cluster", "--yes", **other)

    assert told.exit_code == 0, told.text
    server = f"k3s-server ({lab.k3s_servers['k3s-server']})"
    assert f"Remembered cluster: the k3s cluster with the CA {ours}; its servers were {server}, " in told.out
    assert f"Responding cluster: the k3s cluster with the CA {theirs}, at {other['K3S_EXISTING_NODE_IP']}" in told.out
    run = homelab(**other)
    assert "points to another k3s cluster" not in run.text
    assert vms_in_the_other(lab) == {NAME}
    assert "pve1, pve2: VM is not joined: k3s in the VM belongs to another cluster" in run.err
    assert homelab("--replace", "pve1", "--replace", "pve2", **other).exit_code == 0
    assert vms_in_the_other(lab) == {NAME, "k3s-vm-pve1", "k3s-vm-pve2"}


@with_one_disk
def test_other_machines_see_that_the_cluster_was_given_up(lab, homelab, other):
    silence(lab)
    power_off(lab, "pve3")
    here, elsewhere = homelab.home / "state", homelab.home / "elsewhere"
    shutil.copytree(here, elsewhere)
    assert homelab("forget-cluster", "--yes", **other).exit_code == 0
    shutil.rmtree(here)
    elsewhere.rename(here)

    run = homelab(**other)

    assert "points to another k3s cluster" not in run.text
    assert vms_in_the_other(lab) == {NAME}


def test_cluster_is_forgotten_for_a_vm_with_only_a_role_tag(lab, homelab):
    lab.reset("healthy")
    change(lab, 102, tags="homelab-agent")

    run = homelab("forget-cluster", "--yes")

    assert run.exit_code == 0, run.text
    assert "tags" not in lab.snapshot()["vms"][102]["config"]


def test_running_cluster_that_is_not_in_env_is_neither_queried_nor_forgotten(lab, homelab):
    lab.reset("healthy")

    run = homelab("forget-cluster", "--yes", K3S_EXISTING_NODE_IP=None)

    assert run.exit_code == 1, run.text
    assert "Responding cluster: none (K3S_EXISTING_NODE_IP is not set)\n" in run.out


def test_cluster_is_forgotten_only_if_the_user_confirms(lab, homelab, other):
    silence(lab)
    before = lab.snapshot()["vms"]

    for answer, exit_code in (("n\n", 1), ("", 1), ("y\n", 0)):
        run = homelab.at_terminal(answer, "forget-cluster", **other)

        assert run.exit_code == exit_code, run.text
        assert "Forget the cluster? [y/N]" in run.err
        assert (lab.snapshot()["vms"] == before) == memory_of(homelab).exists() == bool(exit_code)


@pytest.mark.core
def test_without_a_terminal_the_cluster_is_forgotten_only_with_yes(lab, homelab, other):
    silence(lab)

    run = homelab("forget-cluster", **other)

    assert run.exit_code == 1, run.text
    assert "cannot forget the k3s cluster: there is no terminal to ask for confirmation" in run.err
    assert memory_of(homelab).exists()


def test_cluster_is_not_forgotten_while_a_node_cannot_be_reached(lab, homelab, other):
    lab.fault("node-down", node="pve2")
    before = lab.snapshot()["vms"]

    run = homelab("forget-cluster", "--yes", **other)

    assert run.exit_code == 1, run.text
    assert "cannot forget the k3s cluster: the VM on pve2 cannot be checked" in run.err
    assert lab.snapshot()["vms"] == before
    assert memory_of(homelab).exists()


# --- a cluster that lives -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("left", [(OUTSIDE, "k3s-vm-pve1", "k3s-vm-pve2"), (OUTSIDE,), ("k3s-vm-pve2",)])
def test_cluster_with_a_server_that_answers_is_not_forgotten(lab, homelab, other, left):
    """A typo in K3S_EXISTING_NODE_IP points to another cluster, and the user runs the suggested command."""
    for name in {OUTSIDE, "k3s-vm-pve1", "k3s-vm-pve2"} - {*left}:
        lab.shell(name, "systemctl stop k3s")
    before = lab.snapshot()["vms"]

    run = homelab("forget-cluster", "--yes", **other)

    assert run.exit_code == 1, run.text
    there = {name: address(lab, name) for name in left}
    named = ", ".join(f"{name} at {where}" for name, where in there.items())
    assert f"cannot forget the k3s cluster: it is still running: {named}\n" in run.err
    assert f"set K3S_EXISTING_NODE_IP={','.join(there.values())} in .env." in run.err
    assert memory_of(homelab).exists()
    assert lab.snapshot()["vms"] == before

    assert STOP in run.err
    for name in left:
        lab.shell(name, STOP)
    assert homelab("forget-cluster", "--yes", **other).exit_code == 0


def test_cluster_with_stopped_servers_is_not_assumed_gone(lab, homelab, other):
    lab.fault("server-off", machine=OUTSIDE)
    power_off(lab, "pve1", "pve2")
    before = lab.snapshot()["vms"]

    run = homelab("forget-cluster", "--yes", **other)

    assert run.exit_code == 1, run.text
    assert (
        "it may still be running: VM k3s-vm-pve1 (vmid=100) is a server of the cluster and is not responding; VM "
        in run.err
    )
    assert "On pve1, run: qm start 100" in run.err
    assert lab.snapshot()["vms"] == before


def test_machine_that_remembers_no_cluster_asks_the_vms(lab, homelab, other):
    memory_of(homelab).unlink()
    before = lab.snapshot()["vms"]

    run = homelab("forget-cluster", "--yes", **other)

    assert run.exit_code == 1, run.text
    assert "cannot forget the k3s cluster: it is still running: " in run.err
    assert address(lab, OUTSIDE) in run.err
    assert lab.snapshot()["vms"] == before
    silence(lab)
    assert homelab("forget-cluster", "--yes", **other).exit_code == 0


@pytest.fixture
def stranger(lab, homelab, other):
    """Settings without the host key of the old cluster's server, on which k3s is stopped."""
    silence(lab)
    (homelab.home / ".ssh" / "config").unlink()
    shutil.rmtree(homelab.home / ".ssh")
    for file in homelab.home.rglob("known_hosts*"):
        file.unlink()
    return {**other, "K3S_EXISTING_NODE_IP": None}


def test_server_with_an_unknown_host_key_is_not_assumed_gone(lab, homelab, stranger):
    ours, _ = hashes(lab)

    run = homelab("forget-cluster", "--yes", **stranger)

    assert run.exit_code == 1, run.text
    assert "cannot forget the k3s cluster: it may still be running: SSH to " in run.err
    where = address(lab, OUTSIDE)
    assert f"To check the host keys, run: K3S_EXISTING_NODE_IP={where} " in run.err
    for answers in ("n\n\n", "n\ny\n"):
        assert homelab.at_terminal(answers, "forget-cluster", **stranger).exit_code == 1
        assert memory_of(homelab).exists()
    assert homelab.at_terminal(f"n\n{ours}\n", "forget-cluster", **stranger).exit_code == 0
    assert not memory_of(homelab).exists()


def test_server_confirms_that_the_cluster_is_gone_once_its_host_key_is_trusted(homelab, lab, stranger):
    where = address(lab, OUTSIDE)
    homelab.at_terminal("y\n" * 9, "trust", **{**stranger, "K3S_EXISTING_NODE_IP": where})

    run = homelab("forget-cluster", "--yes", **stranger)

    assert run.exit_code == 0, run.text


# --- the same addresses ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("lost", ["server", "server/db"], ids=["another CA", "the same CA"])
def test_new_cluster_at_the_same_address_replaces_the_old_one(lab, homelab, lost):
    lab.reset("healthy")
    assert homelab().exit_code == 0
    silence(lab)
    lab.shell(OUTSIDE, f"rm -r /var/lib/rancher/k3s/{lost}; systemctl start k3s; sleep 60")
    settings = {"KUBECONFIG": None}
    refused = homelab(**settings)
    assert refused.exit_code == 3, refused.text
    assert "lab.env forget-cluster" in refused.err

    told = homelab("forget-cluster", "--yes", **settings)

    assert told.exit_code == 0, told.text
    homelab("--replace", "pve1", "--replace", "pve2", "--replace", "pve3", **settings)
    clusters = [one["nodes"] for one in lab.snapshot()["k3s"]]
    assert ALL_MEMBERS in [{name for name, node in nodes.items() if node["ready"]} for nodes in clusters]


def test_stale_mark_of_a_vm_is_forgotten_while_the_listed_cluster_continues(lab, homelab):
    lab.reset("healthy")
    assert homelab().exit_code == 0
    before = json.loads(memory_of(homelab).read_text())

    assert homelab("forget-cluster", "--yes").exit_code == 0
    assert homelab().exit_code == 0

    assert json.loads(memory_of(homelab).read_text()) == before
    assert ready_members(lab) == ALL_MEMBERS
