"""The cluster is lost while the rebuild of one of its VMs is unfinished."""

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.world import ready_members, vm_on


def test_restore_finishes_a_rebuild_that_would_wait_for_the_cluster(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    members = ready_members(lab)
    assert homelab("backup").exit_code == 0
    with killed_at_command("cloud-init status"):
        homelab("--replace", "pve2")
    assert "homelab-unfinished" in vm_on(lab, "pve2")[1]["config"]["tags"]
    lab.fault("burnt-down", nodes="pve1")

    run = homelab("restore", "latest", "--yes")

    assert (run.exit_code, ready_members(lab)) == (0, members), run.text
    assert "homelab-unfinished" not in vm_on(lab, "pve2")[1]["config"]["tags"]
