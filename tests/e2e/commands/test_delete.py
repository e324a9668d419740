"""The manual override: scripts/delete_vm.py."""

from __future__ import annotations

import io
import re
import signal
import sys

import pytest

from pvelab.lab import Lab
from support.clock import SteppingClock
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.interruptions import Ending, killed, open_writes
from support.scenarios.world import (
    ALL_MEMBERS,
    address_of,
    before,
    change,
    k3s,
    power_off,
    ready_members,
    trusting,
    uuids,
    vm_on,
    voters,
)
from support.terminal import terminal


@pytest.fixture(autouse=True)
def healthy(lab: Lab) -> None:
    lab.reset("healthy")


@over_api_and_ssh
@pytest.mark.core
def test_a_user_is_shown_the_vm_and_asked_for_its_name(lab: Lab, homelab: Homelab, via: str) -> None:
    vmid, _ = vm_on(lab, "pve3")

    run = homelab.delete("pve3", str(vmid), "--via", via, answer="k3s-vm-pve3")

    assert run.exit_code == 0, run.text
    assert f"VM k3s-vm-pve3  vmid={vmid}  node=pve3" in run.out
    assert "scsi0=vmdata:" in run.out
    assert vmid not in lab.snapshot()["vms"]
    assert "k3s-vm-pve3" not in k3s(lab)["nodes"]
    assert "k3s-vm-pve3.node-password.k3s" not in k3s(lab)["secrets"]


@pytest.mark.core
def test_wrong_confirmation_deletes_nothing(lab: Lab, homelab: Homelab, via: str) -> None:
    before = uuids(lab)
    vmid, _ = vm_on(lab, "pve3")

    run = homelab.delete("pve3", str(vmid), "--via", via, answer="y")

    assert run.exit_code == 1
    assert "Nothing was deleted." in run.text
    assert uuids(lab) == before
    assert lab.writes == []


@pytest.mark.core
def test_without_a_terminal_yes_is_needed(lab: Lab, homelab: Homelab, via: str) -> None:
    vmid, _ = vm_on(lab, "pve3")

    run = homelab.delete("pve3", str(vmid), "--via", via)

    assert run.exit_code == 1
    assert "--yes" in run.err
    assert lab.writes == []


@over_api_and_ssh
def test_deletion_that_was_begun_is_finished_after_ctrl_c(lab: Lab, homelab: Homelab, via: str) -> None:
    before(lab, "DELETE /nodes/pve3/qemu/102", Ending(signal.SIGINT).give)

    run = homelab.delete("pve3", "102", "--yes", "--via", via)

    assert run.exit_code == 130, run.text
    assert "interrupted: stopping after the current operation" in run.err
    assert "Nothing is left to resume." in run.err
    assert "Deleted VM k3s-vm-pve3 (vmid=102) on pve3." in run.out
    assert 102 not in lab.snapshot()["vms"]
    assert lab.snapshot()["pools"] == {}
    assert open_writes(homelab) == 0


@over_api_and_ssh
def test_after_sigterm_a_stop_is_finished_and_neither_node_nor_vm_is_deleted(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    before(lab, "POST /nodes/pve3/qemu/102/status/stop", Ending(signal.SIGTERM).give)

    run = homelab.delete("pve3", "102", "--yes", "--via", via)

    assert run.exit_code == 130, run.text
    assert "k3s-vm-pve3 is off.\nInterrupted. To resume, run:" in run.err
    assert run.err.endswith(f" pve3 102 --yes --via {via}\n")
    assert vm_on(lab, "pve3")[1]["status"] == "stopped"
    assert "k3s-vm-pve3" in k3s(lab)["nodes"]
    assert lab.snapshot()["pools"] == {}
    assert open_writes(homelab) == 0

    assert homelab.delete("pve3", "102", "--yes", "--via", via).exit_code == 0
    assert 102 not in lab.snapshot()["vms"]


class Terminal(io.StringIO):
    """A terminal at which nothing is typed."""

    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("stdin", [Terminal(), None], ids=["ctrl-d", "closed"])
def test_end_of_input_and_no_input_at_all_delete_nothing(
    lab: Lab, homelab: Homelab, monkeypatch: pytest.MonkeyPatch, stdin: Terminal | None
) -> None:
    vmid, _ = vm_on(lab, "pve3")
    monkeypatch.setattr(sys, "stdin", stdin)

    run = homelab.delete("pve3", str(vmid))

    assert run.exit_code == 1
    assert lab.writes == []


def test_vm_on_another_node_is_refused_without_a_command_that_deletes_it(lab: Lab, homelab: Homelab, via: str) -> None:
    """Only the user knows which of the two numbers is wrong."""
    vmid, _ = vm_on(lab, "pve2")

    run = homelab.delete("pve3", str(vmid), "--yes", "--force", "--via", via)

    assert run.exit_code == 1
    assert f"{vmid} is VM k3s-vm-pve2, which is on pve2, not on pve3" in run.err
    assert "run on pve3: qm list" in run.err
    assert "delete-vm" not in run.err
    assert lab.writes == []


def test_vm_on_an_offline_node_is_refused_with_the_same_error_as_in_a_run(lab: Lab, homelab: Homelab) -> None:
    vmid, _ = vm_on(lab, "pve2")
    lab.fault("node-down", node="pve2")

    run = homelab.delete("pve2", str(vmid), "--yes")

    assert run.exit_code == 1
    assert "error: cannot reach Proxmox host pve2: " in run.err
    assert "Check the power" in run.err


def test_unknown_vmid_exits_with_3(lab: Lab, homelab: Homelab, via: str) -> None:
    run = homelab.delete("pve3", "999", "--yes", "--via", via)

    assert run.exit_code == 3
    assert "does not exist" in run.text
    assert lab.writes == []


def test_node_that_is_not_configured_is_refused(homelab: Homelab) -> None:
    run = homelab.delete("pve9", "100", "--yes")

    assert run.exit_code == 1
    assert "the hosts in .env are pve1, pve2, pve3" in run.err


@pytest.mark.parametrize("name", ["PVE3", "pve3.home.arpa", "the address"])
def test_node_may_be_named_as_in_env(lab: Lab, homelab: Homelab, name: str) -> None:
    vmid, _ = vm_on(lab, "pve3")

    run = homelab.delete(lab.network.node(3) if name == "the address" else name, str(vmid), "--yes", NODE_ENABLED_3="0")

    assert run.exit_code == 0, run.text
    assert f"Deleted VM k3s-vm-pve3 (vmid={vmid}) on pve3.\n" in run.out


def test_adopted_vm_needs_force(lab: Lab, homelab: Homelab, via: str) -> None:
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, tags="web")

    refused = homelab.delete("pve3", str(vmid), "--yes", "--via", via, VM_ADOPTED_3="1")
    assert refused.exit_code == 1
    assert "--force" in refused.err
    assert lab.writes == []

    assert homelab.delete("pve3", str(vmid), "--yes", "--force", "--via", via, VM_ADOPTED_3="1").exit_code == 0
    assert vmid not in lab.snapshot()["vms"]


@pytest.mark.parametrize(("key", "value", "word"), [("protection", "1", "protection"), ("lock", "backup", "locked")])
def test_force_lifts_neither_protection_nor_locks(
    lab: Lab, homelab: Homelab, via: str, key: str, value: str, word: str
) -> None:
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, **{key: value})

    run = homelab.delete("pve3", str(vmid), "--yes", "--force", "--via", via)

    assert run.exit_code == 1
    assert word in run.err
    assert lab.writes == []


def test_data_disk_forbids_deleting_until_forced(lab: Lab, homelab: Homelab, via: str) -> None:
    vmid, _ = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --scsi1 vmdata:18")

    run = homelab.delete("pve3", str(vmid), "--yes", "--via", via)

    assert run.exit_code == 1
    assert "additional disk scsi1" in run.err
    assert run.err.count("To delete the VM anyway, add --force.") == 1
    assert lab.writes == []


def test_server_among_three_voters_is_removed_from_etcd_before_it_is_deleted(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    vmid, _ = vm_on(lab, "pve2")

    run = homelab.delete("pve2", str(vmid), "--yes", "--via", via)

    assert run.exit_code == 0, run.text
    assert sorted(k3s(lab)["members"].values()) == ["voter", "voter"]
    assert ready_members(lab) == {"k3s-server", "k3s-vm-pve1", "k3s-vm-pve3"}


def test_clone_of_a_live_server_is_deleted_and_the_server_stays_a_member(lab: Lab, homelab: Homelab, via: str) -> None:
    """A stopped VM with the same name is a different machine, so the Node, secret and etcd member must stay."""
    lab.shell("pve2", "qm create 150 --name k3s-vm-pve2 --memory 512")
    before = k3s(lab)

    refused = homelab.delete("pve2", "150", "--yes", "--via", via)
    assert refused.exit_code == 1
    assert "another machine is already a Ready k3s node named k3s-vm-pve2" in refused.err

    run = homelab.delete("pve2", "150", "--yes", "--force", "--via", via)

    assert run.exit_code == 0, run.text
    assert 150 not in lab.snapshot()["vms"]
    assert ready_members(lab) == ALL_MEMBERS
    assert k3s(lab)["nodes"]["k3s-vm-pve2"]["uuid"] == before["nodes"]["k3s-vm-pve2"]["uuid"]
    assert (k3s(lab)["members"], k3s(lab)["secrets"]) == (before["members"], before["secrets"])
    assert "keeping the k3s node with this name" in run.err


def test_unreachable_cluster_blocks_deletion_without_consent(lab: Lab, homelab: Homelab, via: str) -> None:
    vmid, _ = vm_on(lab, "pve3")
    change(lab, vmid, tags="homelab;homelab-agent")
    lab.fault("join-fails", how="server-down")

    refused = homelab.delete("pve3", str(vmid), "--yes", "--via", via)
    assert refused.exit_code == 1
    assert "k3s is unreachable" in refused.err
    unchecked = homelab.delete("pve3", str(vmid), "--yes", "--force", "--via", via)
    assert (unchecked.exit_code, f"--force --allow-data-loss {vmid}" in unchecked.err) == (1, True), unchecked.text
    assert lab.writes == []

    forced = homelab.delete("pve3", str(vmid), "--yes", "--force", "--allow-data-loss", str(vmid), "--via", via)
    assert forced.exit_code == 0, forced.text
    assert "kubectl delete node k3s-vm-pve3" in forced.err


# --- etcd ----------------------------------------------------------------------------------------------------------


def two_voters(lab: Lab, homelab: Homelab) -> None:
    """A cluster whose voters are the external server and the VM on pve1."""
    assert homelab.delete("pve2", "101", "--yes").exit_code == 0
    assert voters(lab) == ["k3s-server", "k3s-vm-pve1"]


def test_one_of_two_voters_leaves_etcd_while_it_still_runs_and_the_other_continues(
    lab: Lab, homelab: Homelab, via: str
) -> None:
    two_voters(lab, homelab)

    refused = homelab.delete("pve1", "100", "--yes", "--via", via)
    assert refused.exit_code == 1
    assert "etcd has only 2 of the 3 voters that it needs to tolerate losing one" in refused.err

    forced = homelab.delete("pve1", "100", "--yes", "--force", "--via", via)

    assert forced.exit_code == 0, forced.text
    assert "VM k3s-vm-pve1 is removed from etcd before it is stopped" in forced.err
    assert 100 not in lab.snapshot()["vms"]
    assert voters(lab) == ["k3s-server"]
    assert ready_members(lab) == {"k3s-server", "k3s-vm-pve3"}
    assert "k3s-vm-pve3" in lab.shell("k3s-server", "kubectl get nodes")


def test_one_of_two_voters_that_is_off_is_not_deleted_even_when_forced(lab: Lab, homelab: Homelab) -> None:
    two_voters(lab, homelab)
    power_off(lab, "pve1")

    run = homelab.delete("pve1", "100", "--yes", "--force")

    assert run.exit_code == 1
    assert "etcd" in run.err
    assert 100 in lab.snapshot()["vms"]
    told = re.search(r"To start the VM, run on (pve1):\n +(qm start 100)", run.err)
    assert told, run.text
    lab.shell(*told.groups())
    lab.wait_until(lambda: "k3s-vm-pve1" in lab.shell("k3s-server", "kubectl get nodes || true"), timeout_s=300)
    lab.wait_until(lambda: "k3s-vm-pve1" in ready_members(lab))
    assert homelab.delete("pve1", "100", "--yes", "--force").exit_code == 0


def test_voter_while_another_is_down_is_not_deleted_even_when_forced(lab: Lab, homelab: Homelab) -> None:
    lab.reset("stopped-server")

    run = homelab.delete("pve2", "101", "--yes", "--force")

    assert run.exit_code == 1
    assert "etcd would lose its quorum: only 1 of the remaining voters is healthy" in run.err
    assert lab.writes == []


def test_voter_is_not_touched_just_after_another_was_switched_off(lab: Lab, homelab: Homelab) -> None:
    """k3s reports the stopped voter as Ready for up to a minute."""
    lab.shell("pve1", "qm stop 100")
    assert "k3s-vm-pve1" in ready_members(lab)
    written = len(lab.writes)

    run = homelab.delete("pve2", "101", "--yes")

    assert (run.exit_code, "etcd would lose its quorum" in run.err) == (1, True), run.text
    assert len(lab.writes) == written


def test_vm_counts_as_a_possible_server_while_the_cluster_is_unreachable(lab: Lab, homelab: Homelab) -> None:
    lab.fault("join-fails", how="server-down")

    run = homelab.delete("pve1", "100", "--yes", "--force")

    assert run.exit_code == 1
    assert "k3s is unreachable, and etcd may lose its quorum if this VM is a server" in run.err
    assert lab.writes == []


def test_last_server_is_not_deleted_where_the_cluster_is_not_configured(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    homelab()  # notes on the VM which cluster it is in

    run = homelab.delete("pve1", "100", "--yes", "--force", K3S_EXISTING_NODE_IP=None)

    assert run.exit_code == 1, run.text
    assert "Set K3S_EXISTING_NODE_IP" in run.err
    assert 100 in lab.snapshot()["vms"]


def test_server_stays_on_when_no_other_one_could_take_it_out_of_the_cluster(lab: Lab, homelab: Homelab) -> None:
    (outside, *_), own = lab.k3s_servers.values(), address_of(lab, "pve1")
    trusting(homelab.home)
    lab.fault("guest-ssh", machine="k3s-server")
    kubeconfig = str(lab.kubeconfig("token"))

    run = homelab.delete(
        "pve1",
        "100",
        "--yes",
        K3S_EXISTING_NODE_IP=f"{outside},{own}",
        KUBECONFIG=kubeconfig,
        SSH_KNOWN_HOSTS=None,
    )

    assert run.exit_code == 1, run.text
    assert vm_on(lab, "pve1")[1]["status"] == "running"
    assert "k3s-vm-pve1" in ready_members(lab)


def test_member_that_cannot_be_removed_from_the_cluster_keeps_running(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    lab.fault("on", do="error", command="k3s kubectl delete node", node="k3s-server", text="no answer")

    run = homelab.delete("pve3", "102", "--yes")

    assert run.exit_code == 1, run.text
    assert vm_on(lab, "pve3")[1]["status"] == "running"


def test_changes_during_the_prompt_are_taken_into_account(
    lab: Lab, homelab: Homelab, shared_clock: SteppingClock
) -> None:
    def crash_meanwhile(_question: str) -> str:
        power_off(lab, "pve1")
        shared_clock.advance(120)
        return "k3s-vm-pve2"

    run = homelab.delete("pve2", "101", ask=crash_meanwhile)

    assert run.exit_code == 1
    assert "it is or was a k3s server" in run.err
    assert 101 in lab.snapshot()["vms"]


def test_unreachable_node_is_an_error_not_an_absent_vm(lab: Lab, homelab: Homelab, via: str) -> None:
    vmid, _ = vm_on(lab, "pve3")
    lab.fault("node-down", node="pve3")

    run = homelab.delete("pve3", str(vmid), "--yes", "--via", via)

    assert run.exit_code == 1
    assert "pve3" in run.err
    assert lab.writes == []


def test_wrong_configuration_is_exit_code_2_and_contacts_nothing(lab: Lab, homelab: Homelab) -> None:
    run = homelab.delete("pve3", "102", "--yes", VM_START_TIMEOUT="soon")

    assert run.exit_code == 2
    assert "VM_START_TIMEOUT" in run.err
    assert lab.requests == []


def test_invalid_key_of_the_named_node_is_given_as_the_reason(homelab: Homelab) -> None:
    run = homelab.delete("pve3", "102", "--yes", CPU_RATIO_3="80%")

    assert run.exit_code == 1
    (error,) = re.findall(r"^error: .*", run.err, re.MULTILINE)
    assert "CPU_RATIO_3" in error


@pytest.mark.parametrize("words", [[], ["pve3"], ["pve3", "abc"], ["pve3", "100", "--nonsense"]])
def test_wrong_usage_is_exit_code_2(homelab: Homelab, words: list[str]) -> None:
    assert homelab.delete(*words).exit_code == 2


def test_task_of_a_deletion_that_was_killed_is_waited_for(lab: Lab, homelab: Homelab) -> None:
    vmid, _ = vm_on(lab, "pve3")
    with killed("GET", "/nodes/pve3/tasks/[^/]*:qmstop:[^/]*/status"):
        homelab.delete("pve3", str(vmid), "--yes", "--via", "api")

    run = homelab.delete("pve3", str(vmid), "--yes", "--via", "api")

    assert run.exit_code == 0, run.text
    assert f"pve3: waiting for the stop of VM {vmid}" in run.steps
    assert vmid not in lab.snapshot()["vms"]
    assert open_writes(homelab) == 0


def test_k3s_member_is_untouched_while_a_run_from_another_machine_is_active(lab: Lab, homelab: Homelab) -> None:
    vmid, _ = vm_on(lab, "pve3")
    lab.shell(
        "pve1", "pvesh create /pools --poolid homelab-run --comment 'homelab: run of other until 2099-01-01T00:00:00Z'"
    )

    run = homelab.delete("pve3", str(vmid), "--yes")

    assert run.exit_code == 4, run.text
    assert ready_members(lab) == ALL_MEMBERS
    assert not k3s(lab)["nodes"]["k3s-vm-pve3"].get("unschedulable")


def test_enter_leaves_the_vm_enabled_for_the_next_run(lab: Lab, homelab: Homelab) -> None:
    with pytest.MonkeyPatch.context() as patch, terminal("k3s-vm-pve3\n\n", patch) as screen:
        run = homelab.delete("pve3", "102")

    assert (run.exit_code, 102 in lab.snapshot()["vms"]) == (0, False), screen.text
    assert "[y/N]" in screen.text
    assert "NODE_ENABLED_3=0" not in (homelab.home / "lab.env").read_text()
