"""Simulate a week of scheduled runs, and check what they do and send.

The quiet week has nightly Proxmox backups, two reboots of hosts, and a VM that is stopped on purpose for a day. The
troubled week adds a VM that its owner restores in Proxmox, automatic renewals, and a VM that cannot start for two days.
The slow week adds to the quiet one, in three of its nights, a slow boot and two kinds of stalled storage.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from bench.common.runs import run_homelab
from homelab.cli.commands.schedule.interval import DEFAULT_MINUTES
from pvelab.lab import Lab, LabSpec, Request
from pvelab.proxmox.state import Task
from support.clock import SteppingClock
from support.homes import with_imports
from support.quiet_ssh import asking_ssh_once, leave_empty_packets_unsent, leave_packets_unlogged
from support.scenarios.messages import Message, Receiver, receiving
from support.scenarios.world import NAME, all_ready

# All times are minutes since 02:00 on the first day, when the window for renewals opens.
DAY = 24 * 60
RESTORE = range(31, 56)
FAILING_START = range(4 * DAY + 601, 6 * DAY + 601)
SLOW_NIGHTS = (0, 4 * DAY, 6 * DAY)
SLOW_BOOT = range(40, 51)
BLOCKED_DISKS = range(90, 97)
"""Shorter than the ten minutes after which a VM with blocked disks is restarted."""
BLOCKED_QEMU = range(135, 160)
RECOVERY_MINUTES = 3
POWER_CUTS = ("/status/stop", "/status/shutdown", "/status/reset", "/status/reboot")
VMS = {"pve1": 100, "pve2": 101, "pve3": 102}

Event = tuple[int, Callable[[], object]]


class Run(NamedTuple):
    """What one scheduled run has done and sent."""

    minute: int
    messages: list[Message]
    has_failed_ping: bool
    writes: list[Request]
    has_renewed: bool


class Count(NamedTuple):
    """A figure, and the range in which it has to be."""

    name: str
    value: int
    least: int
    most: int

    @property
    def is_right(self) -> bool:
        return self.least <= self.value <= self.most


class Week:
    """A server and two agents, their owner and their schedule."""

    def __init__(
        self,
        lab: Lab,
        clock: SteppingClock,
        home: Path,
        receiver: Receiver,
        *,
        is_troubled: bool,
        is_slow: bool = False,
        virtual_ip: str | None = None,
    ) -> None:
        self.lab = lab
        self.clock = clock
        self.home = home
        self.receiver = receiver
        self.is_troubled = is_troubled
        self.is_slow = is_slow
        self.virtual_ip = virtual_ip
        self.interval = DEFAULT_MINUTES
        self.runs: list[Run] = []

    def play(self, minutes: range, on_run: Callable[[Run], None] = lambda _: None) -> None:
        """Play these minutes of the week. As with a real timer, a run is left out while another is in progress."""
        self.interval = minutes.step
        self.lab.reset("self-founded", servers=1)
        url = self.receiver.url
        hung_vm = "rebuild" if self.is_slow else None  # the value with which a mistake would cost the most
        self.lab.write_env(
            self.home / ".env",
            NOTIFY_URL=f"{url}/notify",
            PING_URL=f"{url}/ping",
            HUNG_VM=hung_vm,
            K3S_VIP=self.virtual_ip,
        )
        if self.virtual_ip:
            run_homelab(self.home, self.clock, "--yes")
        local = time.localtime(self.clock.now())
        self.clock.advance(60 * ((120 + minutes.start - 60 * local.tm_hour - local.tm_min) % DAY))
        began_at = self.clock.now() - 60 * minutes.start
        events = [event for event in self._list_events() if minutes.start <= event[0] < minutes.stop]
        for minute, happen in sorted([*events, *((minute, None) for minute in minutes)], key=lambda event: event[0]):
            is_late = self.clock.now() > began_at + 60 * minute
            while (left_s := began_at + 60 * minute - self.clock.now()) > 0:
                self.clock.advance(min(left_s, 10))  # in steps, because each stage of a boot schedules the next
            if happen:
                happen()
            elif not is_late:
                self.runs.append(self._run(minute))
                on_run(self.runs[-1])

    def _list_events(self) -> list[Event]:
        lab = self.lab
        quiet: list[Event] = [
            *((day * DAY + 4, self._begin_backups) for day in range(7)),
            (14, partial(lab.fault, "node-down", node="pve1")),
            (23, lab.clear_faults),
            (904, partial(lab.fault, "node-down", node="pve3")),
            (916, lab.clear_faults),  # before the new image appears, because this would withdraw it
            (2 * DAY + 601, partial(run_homelab, self.home, self.clock, "stop", "pve2", "--yes")),
            (3 * DAY + 601, partial(run_homelab, self.home, self.clock, "start", "pve2")),
        ]
        troubles: list[Event] = [
            (RESTORE.start, partial(lab.shell, "pve3", "qm stop 102 && qm destroy 102")),
            (RESTORE.stop, self._restore_vm),
            (DAY - 1, self._turn_on_renewal),
            (FAILING_START.start, partial(lab.fault, "task-fails", kind="qmstart")),
            (FAILING_START.start, partial(lab.power_off, 102)),
            (FAILING_START.stop, lab.clear_faults),
        ]
        delays: list[Event] = [
            (SLOW_BOOT.start, self._boot_slowly),
            (BLOCKED_DISKS.start, partial(lab.fault, "blocked-disks", machine=NAME)),
            (BLOCKED_DISKS.stop, lab.clear_faults),
            (BLOCKED_QEMU.start, partial(lab.fault, "blocked-qemu", machine=NAME)),
            (BLOCKED_QEMU.stop, lab.clear_faults),
        ]
        if self.is_slow:
            return quiet + [(night + minute, happen) for night in SLOW_NIGHTS for minute, happen in delays]
        return quiet + troubles if self.is_troubled else quiet

    def _boot_slowly(self) -> None:
        self.lab.fault("slow-boot", machine=NAME, seconds=60 * len(SLOW_BOOT))
        self.lab.shell("pve3", "qm stop 102 && qm start 102")
        self.lab.clear_faults()

    def _begin_backups(self) -> None:
        """Begin backups that are still running when the next run comes."""

        def delay_s(task: Task) -> float:
            return 90 if task.type == "vzdump" else 0

        self.lab.look(lambda world: setattr(world.hooks, "task_delay_s", delay_s))
        for vmid in VMS.values():
            self.lab.fault("backup-begins", vmid=vmid)

    def _restore_vm(self) -> None:
        archive = re.findall(r"local:backup/\S+", self.lab.shell("pve3", "pvesm list local"))[-1]
        self.lab.shell("pve3", f"qmrestore {archive} 102 && qm start 102")

    def _turn_on_renewal(self) -> None:
        self.lab.fault("image-renewed")
        with (self.home / ".env").open("a") as env_file:
            env_file.write("RENEW_AFTER_DAYS=7\n")

    def _run(self, minute: int) -> Run:
        request_count = len(self.lab.requests)
        disks = self._read_os_disks()
        run_homelab(self.home, self.clock, "--cron", "--every", str(self.interval), may_fail=True)
        sent = self.receiver.taken()
        return Run(
            minute,
            messages=[message for message in sent if message.path == "/notify"],
            has_failed_ping=not any(message.path == "/ping/0" for message in sent),
            writes=[request for request in self.lab.requests[request_count:] if request.is_write],
            has_renewed=self._read_os_disks() != disks,
        )

    def _read_os_disks(self) -> list[str]:
        return self.lab.look(lambda world: [self.lab.system_disk(vmid) for vmid in world.vms])

    def count(self) -> list[Count]:
        """Return the figures of the runs so far."""
        runs = self.runs
        faulty = {*RESTORE, *range(FAILING_START.start, FAILING_START.stop + 35)} if self.is_troubled else set()
        outages = list(product(SLOW_NIGHTS, (SLOW_BOOT, BLOCKED_DISKS, BLOCKED_QEMU))) if self.is_slow else []
        slow = {
            night + minute
            for night, outage in outages
            for minute in range(outage.start, outage.stop + RECOVERY_MINUTES)
        }
        resets = [run for run in runs if any(one.path.endswith(POWER_CUTS) for one in run.writes)]
        most_messages = 20 if self.is_troubled else 3 + 3 * len(outages)
        alarms = {run.minute for run in runs if any("needs attention" in one.title for one in run.messages)}
        failed_pings = {run.minute for run in runs if run.has_failed_ping}
        idle = [run for run in runs if run.minute not in slow and not run.writes]
        warnings = Counter(one.title for run in idle for one in run.messages if one.title.endswith("update"))
        failing = [run for run in runs if run.minute in faulty and run.minute in FAILING_START]
        rebuilds = [run for run in resets if run in failing]  # each is rolled back, and is tried once a day
        other_resets = [run for run in resets if not run.has_renewed and run not in rebuilds]
        failing_minutes = len(failing) * self.interval
        starts = [run.minute for run in failing if any(one.path.endswith("/status/start") for one in run.writes)]
        created = [one.params["name"] for run in runs for one in run.writes if one.path.endswith("/qemu")]
        renewals = [run.minute for run in runs if run.has_renewed]
        due_count = len(VMS) if self.is_troubled and runs[0].minute < DAY < runs[-1].minute else 0
        too_soon = sum(later - earlier < 30 for earlier, later in (*pairwise(starts), *pairwise(renewals)))
        files = [file for file in (self.home / ".local/state").rglob("*") if file.is_file()]
        logs = [file for file in files if file.suffix == ".log"]
        return [
            Count("scheduled runs", len(runs), 1, 7 * DAY // self.interval),
            Count("VMs reset, other than for a new OS", len(other_resets), 0, 0),
            Count("notifications", sum(len(run.messages) for run in runs), 0, most_messages),
            Count("false alarms and false failed pings", len((alarms | failed_pings) - faulty - slow), 0, 0),
            Count("repeated warnings", warnings.total() - len(warnings), 0, 0),
            Count("good pings while the repair fails", sum(not run.has_failed_ping for run in failing), 0, 0),
            Count("attempts of the failing repair", len(starts), failing_minutes // 40, failing_minutes // 30 + 1),
            Count("rebuilds among them", len(rebuilds), failing_minutes // (DAY + 60), 2),
            Count("alarms about it", sum(run.minute in alarms for run in failing), min(len(failing), 1), 4),
            Count("renewals", len(renewals), due_count, due_count),
            Count("attempts and renewals within 30 minutes of the last", too_soon, 0, 0),
            Count("k3s VMs created", sum(name.startswith("k3s-vm-") for name in created), 0, 0),
            Count("all nodes Ready at the end", int(all_ready(self.lab)), 1, 1),
            Count("KiB of state", _sum_kib(files) - _sum_kib(logs), 0, 256 if self.is_troubled else 32),
            Count("log files", len(logs), 0, 42),
            Count("KiB of logs", _sum_kib(logs), 0, 4096),
        ]


def _sum_kib(files: Sequence[Path]) -> int:
    return sum(file.stat().st_size for file in files) // 1024


def _print_run(run: Run) -> None:
    day, minute = divmod(run.minute + 120, DAY)
    for message in run.messages:
        sys.stdout.write(f"Day {day + 1}, {minute // 60:02}:{minute % 60:02}, {message.title}\n{message.text}\n\n")
    if minute == 0:
        sys.stdout.write(f"Day {day} is over.\n")
    sys.stdout.flush()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("kind", choices=("quiet", "troubled", "slow"))
    parser.add_argument("--every", type=int, default=DEFAULT_MINUTES, metavar="MINUTES", help="the schedule's interval")
    parser.add_argument("--hours", type=int, default=7 * 24, help="play only the first hours")
    parser.add_argument("--virtual-ip", action="store_true", help="give the cluster a virtual IP")


def main(arguments: argparse.Namespace) -> int:
    """Print each notification, and then the figures. Return 0 if all of them are in their range."""
    leave_packets_unlogged()
    leave_empty_packets_unsent()
    clock = SteppingClock()
    with (
        tempfile.TemporaryDirectory(prefix="homelab-week-") as home,
        Lab(with_imports(LabSpec()), Path(home) / "lab", clock) as lab,
        receiving() as receiver,
        patch("subprocess.run", asking_ssh_once(subprocess.run, Path(home))),
        patch("homelab.guest.access.login.SUDO_TIMEOUT_S", 2),  # this timeout is in real time
    ):
        kind = arguments.kind
        address = lab.network.guest(200) if arguments.virtual_ip else None
        week = Week(
            lab, clock, Path(home), receiver, is_troubled=kind == "troubled", is_slow=kind == "slow", virtual_ip=address
        )
        week.play(range(0, 60 * arguments.hours, arguments.every), _print_run)
        counts = week.count()
    for count in counts:
        verdict = "" if count.is_right else f"  WRONG: expected {count.least} to {count.most}"
        sys.stdout.write(f"{count.value:6}  {count.name}{verdict}\n")
    return int(not all(count.is_right for count in counts))
