"""The finding `left-alone`, and the situations in which it stays silent."""

from typing import NamedTuple
from unittest.mock import Mock

import pytest

from homelab.context.signs import ask_who_is_at_work, note_hold
from homelab.errors import Problem
from homelab.health_checker.findings.after_run import record_holds
from homelab.health_checker.findings.left_alone import find_forgotten_vms
from homelab.health_checker.findings.survey import Survey
from homelab.model import DAY_S, TAG_KEEP, K3sFacts, NodeFacts, Plan, RunResult, TaskRow, Verdict
from homelab.model.downtime import Downtime
from homelab.model.hold import HeldWork
from homelab.model.settings import Request, StoppedVm
from homelab.planning.schedule.signs import K3sService, Reason, ScheduledStep, Sign, VmActivity
from support.changes import replace
from unit.builders import (
    LONG_UP,
    NOW,
    OTHER_UUID,
    STOPPED,
    config,
    k3s_cluster,
    k3s_node,
    node_config,
    node_facts,
    stopped,
    vm,
)

NAME = "k3s-vm-pve1"
OTHER_NAME = "k3s-vm-pve2"
HOUR = 1 / 24
OFTEN_OFF = node_config(is_often_off=True)


def other_vm(**status):
    found = vm({"smbios1": f"uuid={OTHER_UUID}"}, node="pve2", vmid=108, **{"uptime_s": 100 * DAY_S} | status)
    return node_facts(Verdict.HEALTHY if found.is_running else Verdict.STOPPED, found, number=2)


def cluster(*cordoned):
    members = (k3s_node(NAME), k3s_node(OTHER_NAME, system_uuid=OTHER_UUID))
    return k3s_cluster(*(member._replace(is_cordoned=member.name in cordoned) for member in members))


HEALTHY = node_facts(Verdict.HEALTHY, vm())
NOT_READY = node_facts(Verdict.JOINING, vm())
IN_BACKUP = node_facts(Verdict.UNKNOWN, vm(lock="backup"))
HOST_OFF = node_facts(Verdict.UNREACHABLE, stopped_at=NOW, may_be_off=True)
BY_STOP = stopped(1, {"tags": TAG_KEEP}, stopped_at=NOW, downtime=Downtime(NOW, stays_off=True, owns_tag=True))
SHUTDOWN = TaskRow("", "qmshutdown", "107", "root@pam", LONG_UP.last_vm_start_time + 60, 1, "OK")
IN_PROXMOX = stopped(power=replace(LONG_UP, last_power_task=SHUTDOWN))


class Run(NamedTuple):
    """What one command sees."""

    node: NodeFacts
    k3s: K3sFacts = cluster()
    other: NodeFacts = other_vm()
    renewal_meets: Sign | None = None
    other_renewal_meets: Sign | None = None
    renews: bool = False
    has_stopped_k3s: bool = False
    is_scheduled: bool = True
    stopped_vm: StoppedVm = StoppedVm.REPLACE


def play(state_dir, runs):
    """Make a run on each of these days, and return the findings of the last one."""
    for day, run in runs.items():
        settings = config(request=Request(is_unattended=run.is_scheduled), stopped_vm=run.stopped_vm)
        context = Mock(state_dir=state_dir, config=settings, result=RunResult(), is_dry_run=not run.is_scheduled)
        context.clock.now.return_value = NOW + day * DAY_S
        context.pve.tasks.return_value = []
        if run.renewal_meets or run.renews:
            note_hold(
                context, HeldWork.RENEWAL, VmActivity(run.node), run.renewal_meets and Reason(run.renewal_meets, "why")
            )
        if run.other_renewal_meets:
            note_hold(context, HeldWork.RENEWAL, VmActivity(run.other), Reason(run.other_renewal_meets, "why"))
        if run.has_stopped_k3s:
            service = K3sService("k3s", is_stopped=True, is_disabled=False)
            ask_who_is_at_work(context, ScheduledStep.MOUNT, VmActivity(run.node, services=[service]))
        survey = Survey(context, Mock(), Plan((), run.k3s, others=(run.node, run.other)))
        findings = list(find_forgotten_vms(survey))
        record_holds(survey)
    return findings


def daily(run, last_day=7):
    return dict.fromkeys(range(last_day + 1), run)


CORDONED = Run(HEALTHY, cluster(NAME), renewal_meets=Sign.CORDON)
OUTSIDE_WINDOW = CORDONED._replace(renewal_meets=None)
STATUS = OUTSIDE_WINDOW._replace(is_scheduled=False)
K3S_STOPPED = Run(NOT_READY, has_stopped_k3s=True)
K3S_DISABLED = Run(HEALTHY, renewal_meets=Sign.K3S_STOPPED)
ALL_STOPPED = Run(BY_STOP, other=other_vm(**STOPPED))
K3S_DOWN = K3sFacts(is_wanted=True, problem=Problem("no server responds"))

REPORTED = {
    "the host stays off after stop": daily(Run(HOST_OFF), 1),
    "status without a schedule": {1: Run(HOST_OFF, is_scheduled=False)},
    "the host dies long after stop": {30: Run(BY_STOP), 31: Run(HOST_OFF), 32: Run(HOST_OFF)},
    "stop": daily(Run(BY_STOP)),
    "stop, with a backup in between": daily(Run(BY_STOP)) | {5: Run(IN_BACKUP)},
    "a shutdown in Proxmox": daily(Run(IN_PROXMOX)),
    "a crash of a cordoned node": daily(Run(stopped(), cluster(NAME))),
    "k3s was stopped by hand": daily(K3S_STOPPED),
    "k3s was disabled by hand": daily(K3S_DISABLED),
    "a cordon holds a renewal": daily(CORDONED),
    "a weekly schedule": {0: CORDONED, 7: CORDONED},
    "runs outside RENEW_WINDOW": daily(CORDONED) | {5: OUTSIDE_WINDOW},
    "a task in between": daily(CORDONED) | {5: CORDONED._replace(renewal_meets=Sign.TASK)},
    "an outage of k3s in between": daily(CORDONED) | {5: Run(HEALTHY, K3S_DOWN)},
    "status after the schedule": daily(CORDONED) | {7.5: STATUS},
    "another server's cordon": daily(Run(HEALTHY, cluster(OTHER_NAME), renewal_meets=Sign.OTHER_SERVER_CORDONED)),
}
SILENT = {
    "less than a day": {0: Run(HOST_OFF), 1 - HOUR: Run(HOST_OFF)},
    "less than a week": daily(Run(BY_STOP), 6),
    "NODE_OFTEN_OFF, host off": daily(Run(HOST_OFF._replace(config=OFTEN_OFF))),
    "NODE_OFTEN_OFF, host on": daily(Run(BY_STOP._replace(config=OFTEN_OFF))),
    "NODE_ENABLED=0": daily(Run(BY_STOP._replace(config=node_config(is_enabled=False)))),
    "stop --all": daily(ALL_STOPPED),
    "stop --all, host off": daily(ALL_STOPPED._replace(node=HOST_OFF)),
    "the last host boots after stop --all": {30: Run(HOST_OFF, other=other_vm(uptime_s=600))},
    "the host reboots long after stop": {3: Run(BY_STOP), 3 + HOUR: Run(HOST_OFF)},
    "the host is back": daily(Run(HOST_OFF), 2) | {3: Run(BY_STOP)},
    "the host's outage fails the run": daily(Run(HOST_OFF._replace(may_be_off=False))),
    "started and stopped again": daily(Run(BY_STOP), 6) | {7: Run(BY_STOP._replace(stopped_at=NOW + 6.5 * DAY_S))},
    "this run has started it": daily(Run(BY_STOP)) | {8: Run(BY_STOP._replace(vm=vm()))},
    "tagged homelab-keep": daily(Run(IN_PROXMOX._replace(vm=vm({"tags": TAG_KEEP}, **STOPPED)))),
    "managed by HA": daily(Run(IN_PROXMOX._replace(vm=vm(is_ha_managed=True, **STOPPED)))),
    "STOPPED_VM=keep": daily(Run(IN_PROXMOX, stopped_vm=StoppedVm.KEEP)),
    "a crash without a sign": daily(Run(stopped())),
    "a cordon that holds nothing back": daily(OUTSIDE_WINDOW),
    "a new cordon every night": {day / 2: Run(HEALTHY) if day % 2 else CORDONED for day in range(21)},
    "the cordon has gone": daily(CORDONED) | {7.5: STATUS._replace(k3s=cluster())},
    "the renewal is no longer due": daily(CORDONED) | {10: OUTSIDE_WINDOW},
    "the renewal has gone ahead": daily(K3S_DISABLED) | {8: Run(HEALTHY, renews=True)},
    "k3s runs again": daily(K3S_STOPPED) | {7.5: Run(HEALTHY, is_scheduled=False)},
    "a healthy VM needs no repair": daily(K3S_STOPPED._replace(node=HEALTHY)),
    "the VM was deleted": daily(Run(BY_STOP)) | {8: Run(node_facts(Verdict.ABSENT))},
    "status records nothing": daily(Run(IN_PROXMOX, is_scheduled=False)),
}


@pytest.mark.parametrize("situation", REPORTED)
def test_sign_that_lasts_is_reported(tmp_path, situation):
    (finding,) = play(tmp_path, REPORTED[situation])

    assert finding.problem.cure
    assert not finding.is_failure


@pytest.mark.parametrize("situation", SILENT)
def test_it_stays_silent(tmp_path, situation):
    assert play(tmp_path, SILENT[situation]) == []


def test_host_that_dies_after_the_reminder_is_reported_again(tmp_path):
    (reminder,) = play(tmp_path, daily(Run(BY_STOP)))
    (later,) = play(tmp_path, {8: Run(HOST_OFF), 9: Run(HOST_OFF)})

    assert (later.key, later.level) == (reminder.key, reminder.level + 1)


def test_healthy_cluster_stores_nothing(tmp_path):
    play(tmp_path, daily(Run(HEALTHY, renews=True)))

    assert list(tmp_path.iterdir()) == []


def test_cordon_that_holds_back_several_servers_is_reported_once(tmp_path):
    run = CORDONED._replace(other_renewal_meets=Sign.OTHER_SERVER_CORDONED)

    (finding,) = play(tmp_path, daily(run))

    assert finding.problem.cure.endswith(f"kubectl uncordon {NAME}")
