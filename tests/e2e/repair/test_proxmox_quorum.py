"""Without Proxmox quorum, nothing is drained, stopped or deleted."""

import pytest

from support.scenarios.world import NAME, asked, before, k3s, ready_members, uuids, work_on

DELETE = ("delete-vm", NAME, "--yes")


def from_the_start(_arrival):
    return True


def at_the_first_write(arrival):
    return arrival.wire == "api" and arrival.is_write and "/agent/" not in arrival.path


def during_the_drain(arrival):
    return " drain " in asked(arrival)


def state_of(lab):
    vms = {vmid: (vm["status"], lab.system_disk(int(vmid))) for vmid, vm in lab.snapshot()["vms"].items()}
    return vms, k3s(lab)["nodes"]


@pytest.mark.parametrize(
    ("words", "is_lost"),
    [
        (DELETE, from_the_start),
        (DELETE, at_the_first_write),
        (DELETE, during_the_drain),
        (("destroy", "--yes", "pve1"), from_the_start),
        (("--replace", NAME), during_the_drain),
    ],
)
def test_lost_quorum_leaves_every_vm_running_and_in_the_cluster(lab, homelab, words, is_lost):
    lab.reset("self-founded", servers=1)
    state = state_of(lab)
    before(lab, is_lost, lambda: lab.fault("no-quorum"))

    run = homelab(*words)

    assert run.exit_code in (1, 3), run.text
    assert "the Proxmox cluster has no quorum" in run.text
    assert state_of(lab) == state


@pytest.mark.parametrize(("fault", "said"), [("no-quorum", "has no quorum"), ("cut-off", "pve3 is disconnected")])
def test_known_loss_of_quorum_is_a_warning_and_no_question_is_asked(lab, homelab, fault, said):
    lab.reset("self-founded", servers=1)
    lab.fault(fault, **({"node": "pve3", "unnoticed": 0} if fault == "cut-off" else {}))

    for command, exit_code in (("status", 0), ("plan", 0), ("doctor", 1)):
        run = homelab(command)
        assert (run.exit_code, run.text.count(said)) == (exit_code, 1), run.text
    for words in (("delete-vm", NAME), ("destroy",), *[("upgrade",)] * (fault == "no-quorum")):
        run = homelab.at_terminal("n\n", *words)
        assert run.exit_code == 1, run.text
        assert said in run.text
    assert work_on(lab) == []


@pytest.mark.parametrize("unnoticed_s", [0, 3600])
def test_stopped_vm_on_a_node_that_is_cut_off_is_left_alone(lab, homelab, unnoticed_s):
    lab.reset("stopped")
    lab.fault("cut-off", node="pve3", unnoticed=unnoticed_s)
    state = lab.snapshot()["vms"][102]

    run = homelab()

    assert run.exit_code == 3, run.text
    assert unnoticed_s or "pve3 is disconnected from the Proxmox cluster" in run.err
    assert lab.snapshot()["vms"][102] == state


def test_vm_on_the_majority_is_repaired_while_the_first_node_is_cut_off(lab, homelab):
    lab.reset("stopped")
    lab.fault("cut-off", node="pve1")
    state = uuids(lab)

    run = homelab()

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != state[102]
    assert NAME in ready_members(lab)
    assert not lab.snapshot()["pools"]
