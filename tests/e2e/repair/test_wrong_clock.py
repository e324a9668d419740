"""With a wrong host clock, it is unknown whether a VM stopped before or after a power cut."""

import json

import pytest

from pvelab.lab import Action
from support.scenarios.world import NO_JOIN, change, nodes_with_running_vm, power_off, uuids, vm_on

HOUR_S = 3600.0


def lose_power(lab, clock, node):
    """Switch a host off and on again, 20 minutes ago; its VM stays off."""
    change(lab, vm_on(lab, node)[0], onboot="0")
    lab.fault("node-down", node=node)
    lab.clear_faults()
    clock.advance(1200)


@pytest.mark.parametrize(
    ("seconds", "said"),
    [
        (-200_000_000, "the clock of pve3 is 2314d 19h behind this machine, so there may have been a power cut"),
        (-HOUR_S, "the clock of pve3 is 1h behind"),
        (2 * HOUR_S, "the clock of pve3 is 2h ahead of"),
    ],
    ids=["2020", "hour-behind", "local-time"],
)
def test_vm_is_started_and_not_rebuilt_by_interactive_or_cron_runs(lab, homelab, shared_clock, seconds, said):
    lab.reset("healthy")
    before = uuids(lab)
    lose_power(lab, shared_clock, "pve3")
    lab.fault("host-clock", node="pve3", seconds=seconds)

    planned = homelab("plan", **NO_JOIN)
    runs = []
    for words in ([], ["--cron"], ["--cron"]):
        runs.append(homelab(*words, BACKUP_DIR="off", **NO_JOIN))
        power_off(lab, "pve3")
        shared_clock.advance(HOUR_S)

    assert f"start   VM is stopped; {said}" in planned.out, planned.text
    assert [run.exit_code for run in runs] == [0, 0, 0], runs[-1].text
    assert uuids(lab) == before


def test_vm_is_started_after_a_power_cut_even_if_its_last_start_is_dated_after_the_boot(lab, homelab, shared_clock):
    """The clock was 15 minutes ahead at that start, and was set right since."""
    lab.reset("healthy")
    before = uuids(lab)
    lab.shell("pve3", "qm stop 102 && qm start 102")
    lose_power(lab, shared_clock, "pve3")

    def ahead(answer):
        tasks = json.loads(answer)["data"]
        return json.dumps({"data": [{**task, "starttime": task["starttime"] + 900} for task in tasks]}).encode()

    lab.on_request(lambda arrival: Action("altered", alter=ahead) if arrival.path == "/nodes/pve3/tasks" else None)

    run = homelab("--via", "api", **NO_JOIN)

    assert run.exit_code == 0, run.text
    assert uuids(lab) == before
    assert nodes_with_running_vm(lab) == ["pve1", "pve2", "pve3"]
    assert "the clock of pve3 was changed after the VM was last started" in run.out


def test_crashed_vm_is_planned_for_a_rebuild_if_clock_skew_is_small(lab, homelab):
    lab.reset("stopped")
    lab.fault("host-clock", node="pve3", seconds=-120)

    assert "k3s-vm-pve3  rebuild  VM is stopped" in homelab("plan").out
