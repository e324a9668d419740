"""When `status` says that self-repair is on, and what it says otherwise."""

import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.assessment.status.self_repair import Schedule, State, find_obstacle, judge
from homelab.cli.run_history import describe_repair_limit
from homelab.errors import Problem
from homelab.model import Verdict
from homelab.model.settings import HungVm, Step, StoppedVm
from homelab.state.schedule import last_scheduled_run
from homelab.state.schedule.last_scheduled_run import ScheduledRun
from unit.builders import NOW, config, k3s_cluster, k3s_node, node_config, node_facts, vm


def run(minutes_ago=3, exit_code=0, every=2, **fields):
    return ScheduledRun(NOW - 60 * minutes_ago, exit_code, None, every, **fields)


def installed(last_run, minutes_ago=10_000, **fields):
    return Schedule(is_installed=True, installed_at=NOW - 60 * minutes_ago, last_run=last_run, **fields)


NO_SCHEDULE = (State.NOT_SCHEDULED, "no schedule on this machine")
SITUATIONS = {
    "nothing": (Schedule(), *NO_SCHEDULE),
    "a single --cron by hand": (Schedule(last_run=run(every=None)), *NO_SCHEDULE),
    "another scheduler": (Schedule(last_run=run()), State.ON, "on, checked 3m ago"),
    "another scheduler that has stopped": (Schedule(last_run=run(15)), *NO_SCHEDULE),
    "just installed": (installed(None, 1), State.WAITING, "scheduled, but has not run yet"),
    "installed again": (installed(run(600), 1), State.WAITING, "scheduled, but has not run yet"),
    "never started": (installed(None, 180), State.OVERDUE, "not running: no check for 3h"),
    "during a long run": (installed(run(13)), State.ON, "on, checked 13m ago"),
    "stopped": (installed(run(15)), State.OVERDUE, "not running: no check for 15m"),
    "hourly": (installed(run(70, every=None)), State.ON, "on, checked 1h 10m ago"),
    "hourly and stopped": (installed(run(180, every=None)), State.OVERDUE, "not running: no check for 3h"),
    "a stopped cron line without --every": (
        installed(run(25, every=None), interval_minutes=5),
        State.OVERDUE,
        "not running: no check for 25m",
    ),
    "a VM has a problem": (installed(run(exit_code=3)), State.ON, "on, checked 3m ago"),
    "locked out": (
        installed(run(exit_code=4, has_seen_vms=False)),
        State.WAITING,
        "waiting: another run was in progress 3m ago",
    ),
    "invalid settings": (
        installed(run(exit_code=2, has_seen_vms=False)),
        State.FAILING,
        "not working: .env was invalid 3m ago",
    ),
    "no Proxmox": (
        installed(run(exit_code=1, has_seen_vms=False)),
        State.FAILING,
        "not working: could not check the VMs 3m ago",
    ),
    "a setting of that run": (installed(run(why_no_repairs="a key")), State.LIMITED, "limited: a key"),
}


@pytest.mark.parametrize(("schedule", "state", "text"), SITUATIONS.values(), ids=SITUATIONS)
def test_self_repair_is_on_only_after_a_recent_run_that_could_have_repaired(schedule, state, text):
    assert judge(schedule, "", NOW)[:2] == (state, text)


def test_setting_that_was_made_after_the_last_run_counts():
    assert judge(installed(run()), "a key", NOW).state is State.LIMITED


@pytest.mark.parametrize(
    ("policy", "limit"),
    [
        ({}, ""),
        ({"stopped_vm": StoppedVm.START}, ""),
        ({"hung_vm": HungVm.REPORT}, ""),
        ({"stopped_vm": StoppedVm.KEEP}, "STOPPED_VM=keep leaves a crashed VM off"),
    ],
)
def test_policy_is_a_limit_if_it_leaves_a_crashed_vm_off(policy, limit):
    assert describe_repair_limit(config(node_config(), **policy)) == limit


@pytest.mark.parametrize(
    ("step", "limit"),
    [(Step.BACKUP, ""), (Step.RESTART_HUNG, "with an invalid setting, it will not restart a hung VM")],
)
def test_invalid_setting_is_a_limit_if_it_blocks_a_repair(step, limit):
    setting = Mock(steps=(step,), numbers=None, problem=Problem("it is invalid"))

    assert describe_repair_limit(replace(config(node_config()), unusable=(setting,))) == limit


@pytest.mark.parametrize(("exit_code", "state"), [(0, State.ON), (3, State.ON), (1, State.FAILING)])
def test_run_that_version_1_14_recorded_is_judged_by_its_exit_code(tmp_path, exit_code, state):
    stored = {"ended_at": NOW - 60, "exit_code": exit_code, "log": ""}
    (tmp_path / "last-scheduled-run-id.json").write_text(json.dumps(stored))

    assert judge(installed(last_scheduled_run.read(tmp_path, "id")), "", NOW).state is state


def test_run_is_read_as_it_was_written(tmp_path):
    recorded = run(has_seen_vms=False, why_no_repairs="a key")
    last_scheduled_run.write(tmp_path, "id", recorded)

    assert last_scheduled_run.read(tmp_path, "id") == recorded


@pytest.mark.parametrize(
    ("changes", "is_cordoned", "obstacle"),
    [
        ({}, False, ""),
        ({"vm": None}, False, ""),
        ({"config": node_config(is_enabled=False)}, False, "NODE_ENABLED_1=0"),
        ({"vm": vm({"tags": "homelab;homelab-keep"})}, False, "tagged homelab-keep"),
        ({"vm": vm(is_ha_managed=True)}, False, "managed by HA"),
        ({}, True, "cordoned"),
        ({"vm": vm(lock="backup")}, False, "locked"),
    ],
)
def test_vm_that_would_stay_off_after_a_crash_has_an_obstacle(changes, is_cordoned, obstacle):
    cluster = k3s_cluster(k3s_node("k3s-vm-pve1", is_cordoned=is_cordoned))
    node = node_facts(Verdict.HEALTHY, vm())._replace(**changes)

    assert find_obstacle(node, cluster, config(node_config())) == obstacle
