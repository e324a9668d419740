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


def test_host_key_of_a_server_whose_rebuild_was_interrupted_is_explained_but_not_trusted(lab, homelab, shared_clock):
    lab.reset("self-founded", servers=1)
    homelab()
    before(lab, "POST /nodes/pve1/qemu/100/status/start", Ending(signal.SIGINT).give)
    assert homelab("rebuild", "pve1", "-y").exit_code == 130
    shared_clock.advance(120)

    for command in ("doctor", "kubeconfig"):
        refused = homelab(command)

        assert refused.exit_code == 1, refused.text
        assert "k3s-vm-pve1 is getting another OS: its host key SHA256:" in refused.text
        assert "--node pve1" in refused.text
        assert "ssh-keygen" not in refused.text

    assert homelab("--node", "pve1").exit_code == 0
    assert "k3s-vm-pve1" in ready_members(lab)
