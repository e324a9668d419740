"""The next run resumes work that was interrupted long ago, however much the journal has grown since."""

import json

import pytest

from support.scenarios.half_replaced import begin_to_replace
from support.scenarios.interruptions import killed
from support.scenarios.world import ALL_MEMBERS, change, k3s, ready_members, vm_on

LONG_AGO_S = 40 * 86_400
NAME = "k3s-vm-pve3"


def let_time_pass(homelab):
    """Simulate forty days with enough entries to make homelab compact the journal."""
    (journal,) = homelab.home.glob("state/homelab/*/journal.jsonl")
    entries = [json.loads(line) for line in journal.read_text().splitlines() if line]
    begun = entries[-1]["at"] - LONG_AGO_S
    filling = [{"at": begun, "event": "told", "standing": {}, "filling": "w" * 1000}] * 300
    aged = [{**entry, "at": entry["at"] - LONG_AGO_S} for entry in entries]
    journal.write_text("\n".join(map(json.dumps, [*aged, *filling])))


@pytest.mark.parametrize("is_deleted", [False, True], ids=["rebuilt", "deleted-by-an-earlier-version"])
def test_rebuild_interrupted_long_ago_finishes_with_the_original_settings(lab, homelab, via, is_deleted):
    lab.reset("stopped", disks=1 if is_deleted else 2)
    change(lab, 102, tags="homelab;homelab-agent;mine", startup="order=3")
    _, before = vm_on(lab, "pve3")
    if is_deleted:
        begin_to_replace(lab, homelab, 102)
    else:
        with killed("POST", "/nodes/pve3/qemu/102/status/start"):
            homelab("--via", via)
    let_time_pass(homelab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    vmid, after = vm_on(lab, "pve3")
    assert vmid == 102
    for key in ("net0", "startup", "tags"):
        assert after["config"][key] == before["config"][key]
    assert ready_members(lab) == ALL_MEMBERS


def test_node_drained_long_ago_is_uncordoned(lab, homelab, via):
    lab.reset("healthy")
    with killed("POST", "/nodes/pve3/qemu/102/status/shutdown"):
        homelab("--via", via, "--replace", "pve3")
    let_time_pass(homelab)

    run = homelab("--via", via)

    assert run.exit_code == 0, run.text
    assert f"{NAME} was uncordoned" in run.out
    assert not k3s(lab)["nodes"][NAME]["unschedulable"]
