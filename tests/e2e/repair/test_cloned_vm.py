"""A clone of one of homelab's VMs never takes over the k3s node of the original."""

import re
import shlex

from support.scenarios.one_disk import AGENT, PHOTO, with_photo
from support.scenarios.pasting import list_commands, paste
from support.scenarios.world import ALL_MEMBERS, all_ready, ready_members, work_on

BLOCK = {"NODE_4": "pve3", "VM_NAME_4": "worker", "VM_MEMORY_4": "2G", "VM_DISK_SIZE_4": "32G"}


def test_clone_is_refused_and_the_hint_adds_a_node(lab, homelab):
    lab.reset("healthy")
    lab.shell("pve3", "qm clone 102 150 --name worker")

    for verb in ("run", "start", "--replace", "--force-replace"):
        run = homelab(verb, "worker", **BLOCK)
        assert run.exit_code != 0, run.text
        assert "is a copy of k3s-vm-pve3" in run.text
        assert "qm destroy 150" in run.text
    assert work_on(lab) == []

    lab.shell("pve3", "qm destroy 150")
    run = homelab("run", "worker", **BLOCK)
    assert ready_members(lab) == {*ALL_MEMBERS, "worker"}, run.text


def test_clone_without_a_host_key_in_its_notes_is_recognized_by_its_data_disk(lab, homelab):
    lab.reset("healthy")
    notes, count = re.subn(r"homelab: SSH host key.*", "", lab.snapshot()["vms"][102]["config"]["description"])
    lab.shell("pve3", f"qm set 102 --description {shlex.quote(notes)}; qm clone 102 150 --name worker")

    assert count == 1
    assert "is a copy of k3s-vm-pve3" in homelab("plan", "worker", **BLOCK).text


def test_copy_counts_as_restored_once_the_original_is_gone(lab, homelab):
    lab.reset("stopped")
    lab.shell("pve3", "qm clone 102 150 --name k3s-vm-pve3 && qm destroy 102")

    assert "restored from a backup" in homelab("plan").text


def test_clone_that_replaces_its_ruined_original_becomes_the_node_and_no_disk_is_deleted(lab, quick_start):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)
    home.must()
    with_photo(lab, AGENT)
    lab.shell("pve3", "qm clone 102 150 --name before-the-change --full 1")
    lab.shell(AGENT, f"echo ruined > {PHOTO}")
    lab.shell("pve3", f"qm stop 102; qm set 102 --name broken; qm set 150 --name {AGENT}")
    home.clock.advance(600)
    disks = lab.snapshot()["volumes"]

    paste(home, list_commands(home.laptop("status").out)[:1], host="pve3")
    paste(home, list_commands(home.laptop("status").out)[:2], host="pve3")

    assert (lab.shell(AGENT, f"cat {PHOTO}"), all_ready(lab), lab.snapshot()["volumes"]) == ("mine\n", True, disks)
    home.tick()
    home.crash("pve3")
    home.tick(4)
    assert lab.snapshot()["vms"][150]["status"] == "running"
