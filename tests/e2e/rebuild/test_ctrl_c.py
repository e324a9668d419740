"""Ctrl-C while a VM is off for its rebuild."""

import signal

from support.scenarios.interruptions import Ending
from support.scenarios.world import ALL_MEMBERS, before, ready_members


def test_interrupted_rebuild_names_the_vm_and_the_command_that_status_names(lab, homelab):
    lab.reset("healthy")
    before(lab, "POST /nodes/pve3/qemu/102/status/shutdown.*", Ending(signal.SIGINT).give)

    run = homelab("rebuild", "pve3", "-y")

    *_, outage, _, resume = run.err.splitlines()
    assert (run.exit_code, outage) == (130, "k3s-vm-pve3 is down until you resume."), run.text
    assert resume.endswith(" --node pve3")
    assert resume in homelab("status").out
    assert "1 changed, 0 failed" in homelab("--node", "pve3").out
    assert ready_members(lab) == ALL_MEMBERS
