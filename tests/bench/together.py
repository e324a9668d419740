"""Measure what the schedule does about accidents that hit several VMs, or one VM twice.

Time is simulated, and scheduled runs come every two minutes. Minutes count from the end of the accident's cause to the
end of the run that found the result, and those of the first alert from its beginning. Where several systems no longer
boot, the owner waits two hours, and then pastes the printed commands.
"""

import argparse
import json
import re
import shlex
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from bench.common.healing import ask, is_ready, run_schedule_until
from bench.common.household import open_home
from support.quick_start import DAY, HOUR, QuickStart
from support.scenarios.messages import Message
from support.server_faults import shorten_waits_for_stalled_ports

VOLUME = "/var/lib/rancher/k3s/storage/pvc-1_default_data"
SECRET = {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "newer-than-the-backup", "namespace": "default"}}
OFFER = re.compile(r"(?m)(?:^ +|: )homelab ((?:rebuild|restart|start|run)\b.*)$")
MAX_COMMANDS = 8
OWNER_WAIT_MINUTES = 2 * HOUR
LEAK_MINUTES = 90
LEAK_AIMS = {"minutes down": 600, "messages": 10}


class Story:
    """A healthy home with a file in each VM's volume and a new object in etcd, and what can happen to it."""

    def __init__(self, home: QuickStart, every: float = 2) -> None:
        self.home, self.lab, self.every = home, home.lab, every
        self.hosts = [node.name for node in self.lab.spec.nodes]
        vms = sorted(self.lab.snapshot()["vms"].items())
        self.vmids = {vm["config"]["name"]: int(vmid) for vmid, vm in vms if vm["status"] == "running"}
        self.vms = list(self.vmids)
        self.messages: list[tuple[float, Message]] = []

        home.tick(20, every=20)
        for name in self.vms:
            self.lab.shell(name, f"mkdir -p {VOLUME}; echo {name} > {VOLUME}/file; sync")
        self.lab.shell(
            self.vms[0], f"echo {shlex.quote(json.dumps(SECRET))} > /tmp/new; k3s kubectl create -f /tmp/new"
        )
        home.clock.advance(60)
        home.taken()
        self.began_at = home.clock.now()

    def run_until(self, is_done: Callable[[], bool], limit_minutes: float) -> float | None:
        """Let the schedule run, and collect its messages. Return the minutes until `is_done`, or None."""

        def look() -> bool:
            self.messages += [(self.home.clock.now(), message) for message in self.home.taken()]
            return is_done()

        return run_schedule_until(self.home, look, self.home.clock.now(), limit_minutes, self.every, is_aligned=True)

    def wait(self, minutes: float) -> None:
        end = self.home.clock.now() + minutes * 60
        self.run_until(lambda: self.home.clock.now() >= end, minutes)

    def has_api(self) -> bool:
        return any(" Ready" in ask(self.home, name, "k3s kubectl get nodes") for name in self.vms)

    def is_whole(self) -> bool:
        return all(is_ready(self.home, name) for name in self.vms) and self.has_api()

    def read_uptime_s(self, number: int) -> int:
        path = f"/nodes/{self.hosts[number]}/qemu/{self.vmids[self.vms[number]]}/status/current"
        return json.loads(self.lab.shell(self.hosts[number], f"pvesh get {path} --output-format json"))["uptime"]

    def list_losses(self) -> list[str]:
        lost = [f"the file on {name}" for name in self.vms if name not in ask(self.home, name, f"cat {VOLUME}/file")]
        secrets = ask(self.home, self.vms[0], "k3s kubectl get secrets -n default -o json")
        return lost if "newer-than-the-backup" in secrets else [*lost, "the new object"]

    def paste_commands(self) -> int:
        """Paste the first new repair that the last output, or else `status`, offers. Return how many were needed."""
        typed: list[str] = []
        text = self.messages[-1][1].text
        while not self.is_whole() and len(typed) < MAX_COMMANDS:
            offers = [line for line in OFFER.findall(text) if line not in typed]
            typed.append(offers[0] if offers else "status")
            words = shlex.split(typed[-1])
            text = self.home.laptop(*words, *(["--yes"] if words[0] in ("rebuild", "restart") else [])).text
        return len(typed)

    # --- Accidents ----------------------------------------------------------------------------------------------------

    def hang(self, *numbers: int, fault: str = "panic") -> None:
        for number in numbers:
            self.lab.fault(fault, machine=self.vms[number])

    def crash(self, *numbers: int) -> None:
        self.lab.power_off(*(self.vmids[self.vms[number]] for number in numbers))

    def spoil(self, *numbers: int) -> None:
        """Let the present OS of these VMs fail at its next boot."""
        for number in numbers:
            self.lab.lasting_fault("broken-system", vm=self.vms[number])

    def cut_power(self, *broken: int) -> None:
        """Take all hosts down for 20 minutes. The VMs with these numbers do not boot again."""
        self.spoil(*broken)
        for host in self.hosts:
            self.home.kill_host(host)
        self.home.clock.advance(20 * 60)
        for host in self.hosts:
            self.home.revive_host(host)

    def hang_after_an_hour_of(self, faults: Sequence[tuple[str, dict[str, object]]], *numbers: int) -> None:
        ends = [self.lab.lasting_fault(name, **options) for name, options in faults]
        self.wait(HOUR)
        for end in ends:
            end()
        self.hang(*numbers)

    def heal_and_wait(self) -> None:
        """Let the schedule repair the first of two accidents, and three hours pass."""
        self.wait(2)
        self.run_until(self.is_whole, DAY)
        self.wait(3 * HOUR)


def _lose_nas(story: Story) -> None:
    story.hang_after_an_hour_of([("blocked-qemu", {"machine": name}) for name in story.vms[1:]], 1, 2)


def _lose_switch(story: Story) -> None:
    story.hang_after_an_hour_of([("no-quorum", {}), ("no-internet", {}), ("wall", {"port": 2380})], 0, 1)


def _move_leaking_app(story: Story) -> None:
    """Kubernetes moves the app six minutes after its node has run out of memory."""
    story.hang(2, fault="starved")
    story.wait(6)
    story.hang(1, fault="starved")


def _hang_beside_dead_host(story: Story) -> None:
    story.home.kill_host(story.hosts[-1])
    story.vms.pop()  # it cannot come back
    story.wait(30)
    story.hang(1)


def _break_beside_dead_host(story: Story) -> None:
    story.spoil(1)
    _hang_beside_dead_host(story)


def _hang_twice(story: Story) -> None:
    story.hang(0)
    story.heal_and_wait()
    story.hang(0)


def _hang_then_break(story: Story) -> None:
    story.hang(0)
    story.heal_and_wait()
    story.spoil(0)
    story.hang(0)


def _break_then_hang(story: Story) -> None:
    story.spoil(0)
    story.crash(0)
    story.heal_and_wait()
    story.hang(0)


class Accident(NamedTuple):
    happen: Callable[[Story], object]
    homes: tuple[str, ...] = ("three-hosts",)
    aim_minutes: float = HOUR
    """For the return of the cluster. A rebuild is announced first, so it gets longer."""
    needs_owner: bool = False


HOMES = ("three-hosts", "three-vms", "one-vm", "laptop", "adopted")
"""The quick start with three hosts, or one with three VMs or one. Then a schedule on the laptop, and Ansible's VMs."""
ACCIDENTS = {
    "two-hang": Accident(lambda story: story.hang(1, 2), ("three-hosts", "three-vms", "laptop", "adopted")),
    "all-hang": Accident(lambda story: story.hang(0, 1, 2)),
    "two-out-of-memory": Accident(lambda story: story.hang(1, 2, fault="starved")),
    "leaking-app-moves": Accident(_move_leaking_app),
    "nas-away": Accident(_lose_nas),
    "switch-away": Accident(_lose_switch),
    "hang-beside-dead-host": Accident(_hang_beside_dead_host),
    "two-crash": Accident(lambda story: story.crash(0, 1)),
    "power-cut": Accident(Story.cut_power),
    "hang-twice": Accident(_hang_twice, ("one-vm", "three-hosts")),
    "broken-os-then-hang": Accident(_break_then_hang, ("one-vm",)),
    "hang-then-broken-os": Accident(_hang_then_break, ("one-vm",), 2 * HOUR),
    "broken-os-beside-dead-host": Accident(_break_beside_dead_host, aim_minutes=2 * HOUR),
    "power-cut-breaks-one": Accident(lambda story: story.cut_power(0)),
    "power-cut-breaks-two": Accident(lambda story: story.cut_power(0, 1), needs_owner=True),
    "power-cut-breaks-all": Accident(lambda story: story.cut_power(0, 1, 2), needs_owner=True),
}
LEAK = "leaking-app-for-three-days"


class Result(NamedTuple):
    """The minutes are None for "never"."""

    back_minutes: float | None
    ready_minutes: float | None
    alert_minutes: float | None
    message_count: int
    command_count: int
    losses: Sequence[str]


@contextmanager
def open_story(kind: str, *, is_exact: bool = True, every: float = 2) -> Iterator[Story]:
    host_count = 1 if kind in ("three-vms", "one-vm") else 3
    with open_home(host_count, is_exact=is_exact) as home, pytest.MonkeyPatch.context() as patch:
        shorten_waits_for_stalled_ports(patch)
        if kind == "adopted":
            home.lab.reset("template-clones", layout="k3s-ansible", servers=3)
            home.adopt()
            home.schedule("pve1")
        else:
            home.create(None if kind == "laptop" else "pve1", init=("--vms-per-node", "3") * (kind == "three-vms"))
        yield Story(home, every)


def measure(story: Story, accident: Accident) -> Result:
    """Play the accident, and follow the home until all nodes are Ready."""
    clock = story.home.clock
    accident.happen(story)
    ended_at = clock.now()
    story.wait(2)  # Kubernetes takes a minute to notice the accident

    command_count = 0
    if accident.needs_owner:
        story.wait(OWNER_WAIT_MINUTES)
        command_count = story.paste_commands()

    def count_minutes_until(is_done: Callable[[], bool]) -> float | None:
        return None if story.run_until(is_done, DAY) is None else (clock.now() - ended_at) / 60

    back_minutes = count_minutes_until(story.has_api)
    ready_minutes = count_minutes_until(story.is_whole)
    story.wait(2)  # for the all-clear

    alerts = [(at - story.began_at) / 60 for at, message in story.messages if message.priority == "high"]
    first_alert = min(alerts, default=None)
    return Result(back_minutes, ready_minutes, first_alert, len(story.messages), command_count, story.list_losses())


def leak_memory(story: Story, minutes: float) -> float:
    """Let an app hang the only VM LEAK_MINUTES after each boot. Return for how many minutes the cluster was down."""
    clock = story.home.clock
    end = clock.now() + minutes * 60
    down_minutes = 0.0
    while True:
        hangs_at = clock.now() + max(60 * LEAK_MINUTES - story.read_uptime_s(0), 0)
        if hangs_at >= end:
            return down_minutes
        story.run_until(lambda at=hangs_at: at - clock.now() < 60 * story.every, LEAK_MINUTES)
        clock.advance(max(hangs_at - clock.now(), 0))

        story.hang(0, fault="starved")
        left_minutes = (end - clock.now()) / 60
        down_minutes += story.run_until(story.has_api, left_minutes) or left_minutes
        if clock.now() >= end:
            return down_minutes


def _report_leak() -> bool:
    with open_story("one-vm") as story:
        figures = {"minutes down": round(leak_memory(story, 3 * DAY)), "messages": len(story.messages)}
    text = ", ".join(f"{figure} {name} (aim: {LEAK_AIMS[name]})" for name, figure in figures.items())
    sys.stdout.write(f"\n{LEAK}: {text}\n")
    return all(figure <= LEAK_AIMS[name] for name, figure in figures.items())


def _report_accident(name: str, kind: str) -> bool:
    accident = ACCIDENTS[name]
    with open_story(kind) as story:
        result = measure(story, accident)

    is_in_time = result.back_minutes is not None and (
        accident.needs_owner or result.back_minutes <= accident.aim_minutes
    )
    is_reached = is_in_time and result.ready_minutes is not None and not result.losses
    minutes = ["none" if value is None else f"{value:.0f}" for value in result[:3]]
    cells = (name, kind, *minutes, result.message_count, result.command_count, ", ".join(result.losses) or "nothing")
    sys.stdout.write(f"| {' | '.join(map(str, cells))} |{'' if is_reached else ' MISSED'}\n")
    sys.stdout.flush()
    return is_reached


def add_arguments(parser: argparse.ArgumentParser) -> None:
    accidents = [*ACCIDENTS, LEAK]
    parser.add_argument("--accident", choices=accidents, nargs="+", default=accidents, help="only these")
    parser.add_argument("--home", choices=HOMES, nargs="+", default=HOMES, help="only these")


def main(arguments: argparse.Namespace) -> int:
    """Print the table. Return 0 if every cluster comes back in time, and nothing is lost."""
    columns = ("Accident", "Home", "Cluster back", "All Ready", "First alert", "Messages", "Commands", "Lost")
    sys.stdout.write(f"| {' | '.join(columns)} |\n|{' --- |' * len(columns)}\n")

    rows = [(name, kind) for name in ACCIDENTS if name in arguments.accident for kind in ACCIDENTS[name].homes]
    results = [_report_accident(name, kind) for name, kind in rows if kind in arguments.home]
    if LEAK in arguments.accident:
        results.append(_report_leak())
    return int(not all(results))
