"""Before a k3s node leaves, it is drained. It stays if data or the quorum of etcd would be lost."""

from __future__ import annotations

import pytest

from pvelab.lab import Arrival, Lab
from support.clock import SteppingClock
from support.scenarios import app_volumes
from support.scenarios.harness import Homelab, with_two_disks_and_one
from support.scenarios.interruptions import killed
from support.scenarios.leaving_members import AGENT, Document, a_pod, a_replica
from support.scenarios.world import (
    ALL_MEMBERS,
    before,
    cannot_move_data,
    create,
    giving_up,
    k3s,
    nodes_with_running_vm,
    power_off,
    ready_members,
    system_disk,
    uuids,
    vm_on,
    voters,
)

ETCD_LABEL = "node-role.kubernetes.io/etcd"
LOOKED_AT_EVERY_S = 1
"""The polling interval of `when`."""


def a_volume(node: str = AGENT) -> Document:
    """A bound volume of the local-path provisioner on a Node's disk."""
    fits = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": "pvc-4711"},
        "spec": {
            "storageClassName": "local-path",
            "claimRef": {"namespace": "media", "name": "photos"},
            "hostPath": {"path": "/var/lib/rancher/k3s/storage/pvc-4711", "type": "DirectoryOrCreate"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [fits]}},
        },
        "status": {"phase": "Bound"},
    }


def commands(lab: Lab) -> str:
    """The commands run on the k3s server, one a line."""
    return "\n".join(one.what for one in lab.requests if one.node == "k3s-server")


def is_cordoned(lab: Lab, name: str = AGENT) -> bool:
    return bool(k3s(lab)["nodes"][name]["unschedulable"])


# --- drained ------------------------------------------------------------------------------------------------------


@pytest.mark.core
def test_running_member_is_drained_before_a_rebuild(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy", disks=1)
    create(lab, a_replica("web"))
    there = uuids(lab)

    run = homelab("--via", via, "--force-replace", "pve3")

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != there[102]
    assert ready_members(lab) == ALL_MEMBERS
    assert not is_cordoned(lab)
    told = commands(lab)
    assert told.index(f"kubectl drain {AGENT}") < told.index(f"kubectl delete node {AGENT}")
    assert "draining the node" in run.steps


def test_member_drained_by_a_killed_run_is_uncordoned(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    with killed("POST", "/nodes/pve3/qemu/102/status/shutdown"):
        homelab("--via", via, "--replace", "pve3")
    assert is_cordoned(lab)
    lab.fault("on", do="error", command="k3s kubectl uncordon", node="k3s-server", status=1, text="Error: forbidden")

    again = homelab("--via", via)

    assert f"{AGENT} is cordoned" in again.out
    lab.clear_faults()
    last = homelab("--via", via)
    assert last.exit_code == 0, last.text
    assert f"{AGENT} was uncordoned; an earlier run had drained it" in last.out
    assert not is_cordoned(lab)


@pytest.mark.parametrize(
    ("wire", "wait_s", "kind", "said", "cure"),
    [
        ("api", 0, "budget", "a disruption budget forbids evicting default/web-0", "kubectl get pdb -A"),
        ("ssh", 300, "stuck", "default/web-0 did not stop within 5m", f"--field-selector spec.nodeName={AGENT}"),
    ],
)
def test_failed_drain_for_a_removal_keeps_the_member_and_names_the_pod(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock, wire: str, wait_s: int, kind: str, said: str, cure: str
) -> None:
    lab.reset("healthy", disks=1)
    lab.fault("pod-on", node=AGENT, kind=kind)
    there, began = uuids(lab), shared_clock.now()

    run = homelab("--via", wire, "--force-replace", "pve3")

    assert run.exit_code == 3, run.text
    assert wait_s <= shared_clock.now() - began < wait_s + 30
    assert f"{AGENT} already in cluster, skipping" in run.out
    assert f"cannot drain {AGENT}: {said}" in run.err
    assert cure in run.err
    assert uuids(lab) == there
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert ready_members(lab) == ALL_MEMBERS
    assert not is_cordoned(lab)
    assert homelab("--via", wire).exit_code == 0


def test_guard_that_appears_during_the_drain_keeps_the_vm(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy", disks=1)
    there = uuids(lab)
    before(lab, ".*kubectl drain.*", lambda: create(lab, a_volume()))

    run = homelab("--force-replace", "pve3")

    assert run.exit_code == 3, run.text
    assert f"cannot rebuild VM {AGENT} (vmid=102): data that exists only on this VM would be lost" in run.err
    assert uuids(lab) == there
    assert ready_members(lab) == ALL_MEMBERS
    assert not is_cordoned(lab)


def test_pod_without_a_controller_is_not_evicted(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    create(lab, a_pod("alone"))
    lab.shell("k3s-server", f"kubectl cordon {AGENT}")

    run = homelab.delete("pve3", "102", "--yes")

    assert run.exit_code == 1, run.text
    assert f"cannot drain {AGENT}: no controller would recreate default/alone" in run.err
    assert is_cordoned(lab)
    assert 102 in lab.snapshot()["vms"]


def test_not_ready_member_is_not_drained(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.shell(AGENT, "systemctl stop k3s-agent")
    lab.shell("k3s-server", "sleep 60")

    run = homelab("--replace", "pve3")

    assert run.exit_code == 0, run.text
    assert "drain" not in commands(lab)
    assert ready_members(lab) == ALL_MEMBERS


# --- data ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", ["--force-replace", "--allow-data-loss"])
def test_vm_with_local_data_is_only_started_until_data_loss_is_allowed(
    lab: Lab, homelab: Homelab, via: str, option: str
) -> None:
    lab.reset("stopped", disks=1)
    cannot_move_data(lab)
    create(lab, a_volume())
    there = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == there
    assert ready_members(lab) == ALL_MEMBERS
    lost = "data that exists only on this VM would be lost: media/photos (volume pvc-4711, local-path)"
    assert f"VM {AGENT} (vmid=102) started (not rebuilt, because its k3s data cannot be preserved: " in run.out
    assert lost in run.out
    assert f" rebuild {AGENT} --force\n" in run.err

    power_off(lab, "pve3")
    lab.shell("k3s-server", "sleep 120")
    allowed = homelab("--via", via, option, "pve3")

    assert allowed.exit_code == 0, allowed.text
    assert uuids(lab)[102] != there[102]
    assert "Its old disk still holds media/photos (volume pvc-4711, local-path)" in allowed.err


@pytest.mark.parametrize("option", ["--replace", "--force-replace"])
def test_no_other_option_allows_data_loss(lab: Lab, homelab: Homelab, option: str) -> None:
    lab.reset("healthy")
    document = a_replica("plex")
    document["spec"]["volumes"] = [{"name": "library", "hostPath": {"path": "/srv/library"}}]
    create(lab, document)
    there = uuids(lab)

    run = homelab(option, "pve3")

    assert run.exit_code == 3, run.text
    assert f"cannot rebuild VM {AGENT} (vmid=102): data that exists only on this VM" in run.err
    assert "host path /srv/library (pod default/plex)" in run.err
    assert uuids(lab) == there


def test_volume_that_fits_several_nodes_keeps_only_the_vm_of_its_pod(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    source = {"local": {"path": "/srv/db"}} | app_volumes.pin("k3s-vm-pve2", AGENT)
    volume = a_volume()
    volume["spec"] = {"claimRef": {"namespace": "default", "name": "db"}} | source
    create(lab, volume)
    create(
        lab, a_replica("db") | {"spec": app_volumes.describe_pod(AGENT, {"persistentVolumeClaim": {"claimName": "db"}})}
    )
    for name in ("k3s-vm-pve2", AGENT):
        lab.shell(name, "mkdir -p /srv/db")

    refused = homelab.delete("pve3", "102", "--yes")
    other = homelab.delete("pve2", "101", "--yes")

    assert (refused.exit_code, "default/db" in refused.err) == (1, True), refused.text
    assert (other.exit_code, sorted(lab.snapshot()["vms"])) == (0, [100, 102]), other.text


def test_manual_deletion_needs_the_same_data_loss_consent(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    create(lab, a_volume())

    refused = homelab.delete("pve3", "102", "--yes", "--force")
    assert refused.exit_code == 1
    assert "media/photos" in refused.err
    assert f" delete-vm pve3 102 --allow-data-loss {AGENT}\n" in refused.err
    other = homelab.delete("pve3", "102", "--yes", "--allow-data-loss", "pve2")
    assert other.exit_code == 1
    unknown = homelab.delete("pve3", "102", "--yes", "--allow-data-loss", "pve9")
    assert unknown.exit_code == 2
    assert "no VM or host is named pve9" in unknown.err

    assert homelab.delete("pve3", "102", "--yes", "--allow-data-loss", AGENT).exit_code == 0
    assert 102 not in lab.snapshot()["vms"]


def test_vm_without_a_block_is_deleted_without_force_and_is_not_mistaken_for_another(
    lab: Lab, homelab: Homelab
) -> None:
    lab.reset("healthy")
    create(lab, a_volume())

    def delete(*options: str):
        return homelab("delete-vm", "pve3", "102", "--yes", *options, VM_NAME_3="sibling")

    refused = delete("--allow-data-loss", "sibling")
    assert (refused.exit_code, "sibling" in refused.err) == (1, False), refused.text
    assert " delete-vm pve3 102 --allow-data-loss 102\n" in refused.err

    deleted = delete("--allow-data-loss", "102")
    assert (deleted.exit_code, 102 in lab.snapshot()["vms"]) == (0, False), deleted.text


@with_two_disks_and_one
def test_unreadable_data_is_not_treated_as_absent(lab: Lab, homelab: Homelab, disks: int) -> None:
    lab.reset("healthy", disks=disks)
    odd = a_volume()
    odd["spec"]["nodeAffinity"]["required"]["nodeSelectorTerms"][0]["matchExpressions"][0]["operator"] = "Near"
    create(lab, odd)

    run = homelab("--replace", "pve3")

    assert run.exit_code == 3, run.text
    assert "homelab cannot check which data is stored on its k3s node" in run.err


# --- etcd ---------------------------------------------------------------------------------------------------------


def test_server_is_started_not_deleted_when_etcd_cannot_be_saved(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("stopped-server", disks=1)
    cannot_move_data(lab)
    there = uuids(lab)
    text = "level=fatal msg=no space left on device"
    lab.fault("on", do="error", command="k3s etcd-snapshot", node="k3s-server", status=1, text=text)

    run = homelab(*giving_up("pve1"), "--via", via)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == there
    assert ready_members(lab) == ALL_MEMBERS
    assert "VM k3s-vm-pve1 (vmid=100) started (not rebuilt, because cannot take an etcd snapshot before " in run.out
    assert "Rebuilding k3s-vm-pve1: failed" in run.err
    assert "no space left on device" in run.out
    assert "sudo k3s etcd-snapshot save" in run.err


def test_server_that_the_others_turn_out_to_need_is_rolled_back(lab: Lab, homelab: Homelab, via: str) -> None:
    """Another server goes down just as this one has been switched off."""
    lab.reset("healthy", disks=1)
    there = uuids(lab)
    before(lab, "POST /nodes/pve1/qemu/100/status/shutdown", lambda: power_off(lab, "pve2"))

    run = homelab("--via", via, "--force-replace", "pve1")

    assert run.exit_code == 3, run.text
    assert uuids(lab) == there
    assert "pve1" in nodes_with_running_vm(lab)
    assert "k3s-vm-pve1" in k3s(lab)["nodes"]
    lab.shell("pve2", "qm start 101")
    again = homelab("--via", via)
    assert again.exit_code == 0, again.text
    lab.wait_until(lambda: ready_members(lab) == ALL_MEMBERS)
    last = homelab("--via", via, "--force-replace", "pve1")
    assert last.exit_code == 0, last.text
    assert uuids(lab)[100] != there[100]


def test_etcd_member_without_a_node_blocks_the_removal_of_a_server(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped-server", disks=1)
    cannot_move_data(lab)
    lab.fault("ghost-member", node="gone", ending="deadbeef", up=1)
    there = uuids(lab)

    run = homelab(*giving_up("pve1"))

    assert uuids(lab) == there
    assert "etcd has a member without a k3s node (gone-deadbeef)" in run.text
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]


def test_server_with_a_new_os_joins_when_its_old_member_has_left_etcd(lab: Lab, homelab: Homelab) -> None:
    """The removal is lost again, as k3s may lose it where another server restarts right after it."""
    lab.reset("stopped-server", disks=1)
    cannot_move_data(lab)
    old = system_disk(vm_on(lab, "pve1")[1])
    name = "k3s-vm-pve1"

    def looks_after_the_removal(arrival: Arrival) -> bool:
        return "/db/info" in arrival.command_line and name not in k3s(lab)["nodes"]

    before(lab, looks_after_the_removal, lambda: lab.fault("ghost-member", node=name))

    run = homelab(*giving_up("pve1"))

    assert run.exit_code == 3, run.text
    assert f"{name}: the etcd member has not been removed" in run.err
    assert "curl -sk https://127.0.0.1:6443/db/info" in run.err
    assert name not in k3s(lab)["nodes"]
    lab.clear_faults()
    again = homelab()
    assert again.exit_code == 0, again.text
    assert vm_on(lab, "pve1")[1]["config"]["unused0"] == old
    assert voters(lab) == ["k3s-server", name, "k3s-vm-pve2"]


def test_second_server_joins_after_the_first_votes_and_is_stable(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    begun: list[tuple[float, list[str]]] = []
    well_since: list[float] = []

    def note() -> None:
        begun.append((shared_clock.now(), voters(lab)))

    def look() -> None:
        """Observe as homelab does. Time advances in steps, and a change is visible only at the end of a step."""
        joined = [node for node in k3s(lab)["nodes"].values() if ETCD_LABEL in node["labels"]]
        if len(joined) == len(voters(lab)) == 2 and all(node["ready"] for node in joined):
            well_since.append(shared_clock.now())

    before(lab, ".*get nodes.*", look, each=True)
    before(lab, ".*INSTALL_K3S_EXEC=server.*", note, each=True)

    run = homelab(NODE_ENABLED_3="0")

    assert run.exit_code == 0, run.text
    assert voters(lab) == ["k3s-server", "k3s-vm-pve1", "k3s-vm-pve2"]
    _, (second_at, votes) = begun
    assert len(votes) == 2
    assert second_at - well_since[0] >= 15 - LOOKED_AT_EVERY_S


@pytest.mark.parametrize("trouble", ["refuse", "reset"])
def test_vm_whose_node_cannot_be_removed_is_started_again(lab: Lab, homelab: Homelab, trouble: str) -> None:
    lab.reset("stopped", disks=1)
    cannot_move_data(lab)
    there = uuids(lab)
    lab.fault("on", do=trouble, times=1, node="k3s-server", command="k3s kubectl delete")

    run = homelab(*giving_up("pve3"))

    assert uuids(lab) == there
    assert vm_on(lab, "pve3")[1]["status"] == "running", run.text
