"""Without Proxmox quorum, nothing is drained, stopped or deleted."""

import pytest

from support.scenarios.world import NAME, asked, k3s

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
    before = state_of(lab)

    def split(arrival):
        if is_lost(arrival):
            lab.look(lambda world: setattr(world, "is_split", True))

    lab.on_request(split)

    run = homelab(*words)

    assert run.exit_code in (1, 3), run.text
    assert "the Proxmox cluster has no quorum" in run.text
    assert state_of(lab) == before
