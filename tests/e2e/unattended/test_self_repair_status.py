"""`status` shows whether the schedule would repair a VM, and the last repair."""

import json
import re

from support.output import unwrapped
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, change, until_not_ready, vm_on

CRON = ("--cron", "--every", "2")


def status(homelab):
    told = json.loads(homelab("status", "--json").out)
    return told["self_repair"]["state"], told["last_repair"]


@with_sparse_polling
def test_start_and_restart_are_shown_as_repairs_and_the_owners_work_is_not(lab, homelab, shared_clock):
    lab.reset("healthy")
    assert status(homelab) == ("not-scheduled", None)
    lab.shell(NAME, "systemctl poweroff")  # the test that the README suggests
    until_not_ready(lab, NAME)
    shared_clock.advance(120)

    assert homelab(*CRON, BACKUP_DIR="off").exit_code == 0

    rows = rf"Self-repair on, checked \w+ ago Last repair \w+ ago: {NAME} went down, and was Ready again after [23]m "
    assert re.search(rows, unwrapped(homelab("status").out))
    started = status(homelab)
    lab.shell("pve3", f"qm shutdown {vm_on(lab, 'pve3')[0]}")
    assert f"on except for {NAME} (stopped by hand), checked" in homelab("status").out
    assert "started" in homelab(STOPPED_VM="start").out
    assert status(homelab) == started

    shared_clock.advance(3600)
    lab.fault("panic", machine=NAME)
    until_not_ready(lab, NAME)
    assert homelab(*CRON, BACKUP_DIR="off").exit_code == 0

    state, repair = status(homelab)
    assert (state, repair["vm"], repair["symptom"], repair["remedy"]) == ("on", NAME, "hung", "restart")
    assert started[1]["repaired_at"] < repair["failed_at"] < repair["repaired_at"]

    change(lab, 102, tags="homelab;homelab-keep")
    assert f"on except for {NAME} (tagged homelab-keep), checked" in homelab("status").out


def test_scheduled_run_that_could_not_repair_is_not_called_on(lab, homelab):
    lab.reset("healthy")

    homelab(*CRON, BACKUP_DIR="off", STOPPED_VM="keep")
    assert "limited: STOPPED_VM=keep leaves a crashed VM off" in homelab("status").out
    assert "No host watches the schedule, because `schedule --on` has not" in homelab("status", "--details").out

    assert homelab(*CRON, API_TOKEN="nonsense").exit_code == 2
    assert "not working: .env was invalid" in homelab("status").out

    for node in ("pve1", "pve2", "pve3"):
        lab.fault("node-down", node=node)
    homelab(*CRON, BACKUP_DIR="off")
    lab.clear_faults()
    assert "not working: could not check the VMs" in homelab("status").out
