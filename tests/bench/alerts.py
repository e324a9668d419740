"""Measure the minutes until the owner hears of each single failure, in the quick start's home with ntfy.

Time is simulated, and ntfy is a stand-in. Each failure comes just after a scheduled run that has renewed the alarms
at ntfy and on the watcher, which is the worst moment. It counts as heard with the first message that is about it. It is
then repaired, and the next one comes more than an hour later.
"""

import argparse
import json
import re
import sys
import time
from collections.abc import Callable
from functools import partial
from shlex import quote
from typing import NamedTuple

from bench.common.household import open_home, wait_until
from homelab.cli.commands.schedule.interval import DEFAULT_MINUTES
from support.ntfy import Ntfy, Published, serving_ntfy
from support.quick_start import QuickStart

VM = "k3s-vm-pve1"
KUBECTL = "k3s kubectl -n kube-system"
INTERVAL_S = 60 * DEFAULT_MINUTES
GIVE_UP_AFTER_S = 90 * 60

Repair = Callable[[], object]


class Failure(NamedTuple):
    cause: Callable[[QuickStart], Repair]
    title: str
    """Matches the title of a message about it."""
    aim_minutes: int = 20
    least_hosts: int = 1
    urgent_minutes: int | None = None
    """With one host, only an urgent message counts, and this is its aim."""
    watched_minutes: int | None = None
    """The aim if another host can watch the schedule."""


def _crash_vm(home: QuickStart) -> Repair:
    home.crash("pve1")
    return lambda: None


def _break_os(home: QuickStart) -> Repair:
    home.break_os("pve1")
    return partial(home.must, "rebuild", VM, "--yes")


def _break_vm(fault: str, home: QuickStart) -> Repair:
    return home.lab.lasting_fault(fault, machine=VM)


def _break_k3s(home: QuickStart) -> Repair:
    undo = home.lab.lasting_fault("k3s-trouble", kind="containerd", machine=VM)
    home.lab.shell(VM, "systemctl restart k3s || true")
    return undo


def _crash_ingress(home: QuickStart) -> Repair:
    now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(home.clock.now()))
    status = {
        "conditions": [{"type": "Ready", "status": "False", "lastTransitionTime": now}],
        "containerStatuses": [
            {"name": "traefik", "ready": False, "state": {"waiting": {"reason": "CrashLoopBackOff"}}}
        ],
    }
    pods = json.loads(home.lab.shell(VM, f"{KUBECTL} get pods -o json"))["items"]
    names = [pod["metadata"]["name"] for pod in pods if pod["metadata"]["name"].startswith("traefik")]
    for name in names:
        home.lab.shell(VM, f"{KUBECTL} patch pod {name} --type=merge -p {quote(json.dumps({'status': status}))}")
    return partial(home.lab.shell, VM, "; ".join(f"{KUBECTL} delete pod {name}" for name in names))


def _kill_host(host: str, home: QuickStart) -> Repair:
    home.kill_host(host)
    return partial(home.revive_host, host)


def _cut_power(home: QuickStart) -> Repair:
    repairs = [_kill_host(node.name, home) for node in home.lab.spec.nodes]
    return lambda: [repair() for repair in repairs]


FAILURES = {
    "vm-crash": Failure(_crash_vm, VM),
    "vm-hang": Failure(partial(_break_vm, "panic"), VM),
    "no-boot": Failure(_break_os, f"{VM}|The cluster", urgent_minutes=12),
    "k3s": Failure(_break_k3s, "k3s|The cluster"),
    "ingress": Failure(_crash_ingress, "ingress"),
    "full-disk": Failure(partial(_break_vm, "guest-disk-full"), "full"),
    "other-host": Failure(partial(_kill_host, "pve3"), "pve3", least_hosts=3),
    "schedule-host": Failure(partial(_kill_host, "pve1"), "self-repair", aim_minutes=60, watched_minutes=25),
    "power": Failure(_cut_power, "self-repair", aim_minutes=60),
}


def measure(home: QuickStart, ntfy: Ntfy, failure: Failure, *, is_urgent: bool = False) -> tuple[float, Published]:
    """Cause the failure in a healthy home, and return the minutes until its first message, and that message."""
    clock = home.clock
    for _ in range(2):
        wait_until(clock, clock.now() + 35 * 60)
        (run,) = home.scheduled_runs()
    if run.exit_code:
        raise SystemExit(f"the home has not recovered:\n{home.laptop('status').text}")
    ntfy.taken()
    failed_at = clock.now()
    repair = failure.cause(home)
    while (elapsed_s := clock.now() - failed_at) < GIVE_UP_AFTER_S:
        wait_until(clock, failed_at + (elapsed_s // INTERVAL_S + 1) * INTERVAL_S)
        home.scheduled_runs()
        for message in ntfy.taken():
            if re.search(failure.title, message.title, re.IGNORECASE) and (message.priority == "high" or not is_urgent):
                repair()
                return (message.at - failed_at) / 60, message
    raise SystemExit(f"no message has matched {failure.title!r} within {GIVE_UP_AFTER_S // 60} minutes")


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--hosts", type=int, choices=(1, 3), help="only the home of this size")
    parser.add_argument("--failure", choices=FAILURES, nargs="+", default=list(FAILURES), help="only these failures")


def main(arguments: argparse.Namespace) -> int:
    """Print each measurement. Return 0 if all of them reach their aim."""
    is_reached = True
    for host_count in [arguments.hosts] if arguments.hosts else [1, 3]:
        with open_home(host_count) as home, serving_ntfy(home.clock) as ntfy:
            home.create(NOTIFY_URL=ntfy.topic_url, PING_URL=ntfy.alarm_url)
            for name in arguments.failure:
                failure = FAILURES[name]
                if host_count < failure.least_hosts:
                    continue
                urgent_minutes = failure.urgent_minutes if host_count == 1 else None
                watched_minutes = failure.watched_minutes if host_count > 1 else None
                aim_minutes = urgent_minutes or watched_minutes or failure.aim_minutes
                minutes, message = measure(home, ntfy, failure, is_urgent=urgent_minutes is not None)
                figure = f"--hosts {host_count}, {name}: {minutes:.1f} minutes (aim: {aim_minutes})"
                sys.stdout.write(f"{figure}, {message.priority} priority: {message.title}\n")
                sys.stdout.flush()
                is_reached = is_reached and minutes <= aim_minutes
    return int(not is_reached)
