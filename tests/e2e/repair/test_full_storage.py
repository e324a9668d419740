"""A VM that Proxmox has paused because its storage is full."""

import re

from support.scenarios.world import ALL_MEMBERS, ready_members, uuids


def test_vm_that_could_not_write_to_its_disk_resumes_with_the_suggested_command(lab, homelab, via):
    lab.reset("unknown", state="io-error")
    lab.fault("storage-full", node="pve3", storage="vmdata")
    before = uuids(lab)

    run = homelab("--via", via)

    assert run.exit_code == 3, run.text
    command = re.search(r"Free up space on vmdata .* on pve3:\n +(.*)", run.err)
    assert command, run.text
    assert "delete_vm.py" not in run.text
    assert uuids(lab) == before

    lab.clear_faults()
    lab.shell("pve3", command[1])
    assert homelab("--via", via).exit_code == 0
    assert uuids(lab) == before
    assert ready_members(lab) == ALL_MEMBERS
