"""Simulate a week of scheduled runs on a Proxmox host, and check what they do and send.

Every week has nightly Proxmox backups, short power cuts of hosts, and a VM that is stopped on purpose for a day. The
quiet week follows the quick start, and must send no urgent message. Its backups stop the VMs, and its owner reboots
every host and a VM, and does the README's test, each day at another offset from the schedule. The other weeks have a
server and two agents. The troubled week adds a VM that its owner restores in Proxmox, automatic renewals, and a VM that
cannot start for two days. The slow week adds, in three of its nights, a slow boot and two kinds of stalled storage.
"""

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import pairwise, product
from pathlib import Path
from typing import NamedTuple

from bench.common.household import back_up_in_stop_mode, open_home, wait_until
from homelab.cli.commands.schedule.interval import DEFAULT_MINUTES
from pvelab.lab import Request
from pvelab.proxmox.state import Task
from support.quick_start import QuickStart
from support.scenarios.messages import Message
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
STOP = range(2 * DAY + 601, 3 * DAY + 601)
OFFSETS_S = (90, 5, 50, 25, 70, 115, 45)
"""How long after a scheduled run the quiet week's events begin on each day."""
CHORES_BEGIN = 1000
CHORE_MINUTES = 20
DENSE_MINUTES = 12


class Event(NamedTuple):
    """Something that happens to the home. It waits for the end of a run, unless it can interrupt one."""

    minute: float
    happen: Callable[[], object]
    can_interrupt: bool = False


class Run(NamedTuple):
    """What one scheduled run has done and sent."""

    minute: int
    messages: list[Message]
    has_failed: bool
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
    """A cluster, its owner and its schedule."""

    def __init__(self, home: QuickStart, kind: str, *, is_sparse: bool = False, virtual_ip: str | None = None) -> None:
        self.home = home
        self.lab = home.lab
        self.clock = home.clock
        self.hosts = [node.name for node in self.lab.spec.nodes]
        self.is_quiet = kind == "quiet"
        self.is_troubled = kind == "troubled"
        self.is_slow = kind == "slow"
        self.is_sparse = is_sparse
        self.virtual_ip = virtual_ip
        self.schedule_host = "pve1" if self.is_quiet else "pve2"
        self.interval = DEFAULT_MINUTES
        self.self_test_count = 0
        self.runs: list[Run] = []

    def play(self, minutes: range, on_run: Callable[[Run], None] = lambda _: None) -> None:
        """Play these minutes of the week. As with a real timer, a run is left out while another is in progress."""
        self.interval = minutes.step
        self._set_up()
        local = time.localtime(self.clock.now())
        self.clock.advance(60 * ((120 + minutes.start - 60 * local.tm_hour - local.tm_min) % DAY))
        began_at = self.clock.now() - 60 * minutes.start
        events = [event for event in self._list_events() if minutes.start <= event.minute < minutes.stop]
        steps = []
        for event in events:
            if event.can_interrupt:
                self.lab.later(60 * (event.minute - minutes.start), event.happen)
            else:
                steps.append((event.minute, event.happen))
        for minute, happen in sorted([*steps, *((minute, None) for minute in minutes)], key=lambda step: step[0]):
            if not happen and self._is_left_out(minute, events):
                continue
            is_late = self.clock.now() > began_at + 60 * minute
            wait_until(self.clock, began_at + 60 * minute)
            if happen:
                happen()
            elif not is_late and not self.home.is_dead(self.schedule_host):
                self.runs.append(self._run(minute))
                on_run(self.runs[-1])

    def _set_up(self) -> None:
        home = self.home
        ping_url = f"{home.receiver.url}/ping"
        if self.is_quiet:
            home.create(on="", PING_URL=ping_url)
        else:
            self.lab.reset("self-founded", servers=1)
            hung_vm = "rebuild" if self.is_slow else None  # the value with which a mistake would cost the most
            home.start_from(None, on="", PING_URL=ping_url, HUNG_VM=hung_vm)
        if self.virtual_ip:
            home.set(K3S_VIP=self.virtual_ip)
            home.must("--yes")
        home.must("schedule", "--on", self.schedule_host, "--every", self.interval, "--yes")
        home.taken()

    def _is_left_out(self, minute: int, events: Sequence[Event]) -> bool:
        """Return whether a sparse week skips this run, because all is well and nothing is happening."""
        if not self.is_sparse or minute % 60 == 0 or (self.runs and self.runs[-1].has_failed):
            return False
        return not any(-self.interval <= minute - event.minute <= DENSE_MINUTES for event in events)

    def _list_events(self) -> list[Event]:
        home, lab = self.home, self.lab
        stopped = self.hosts[len(self.hosts) // 2]
        events = [
            Event(14, partial(home.kill_host, "pve1")),
            Event(23, partial(home.revive_host, "pve1")),
            Event(904, partial(home.kill_host, self.hosts[-1])),
            Event(916, partial(home.revive_host, self.hosts[-1])),
            Event(STOP.start, partial(home.must, "stop", stopped, "--yes")),
            Event(STOP.stop, partial(home.must, "start", stopped)),
        ]
        if self.is_quiet:
            return events + [event for day in range(7) for event in self._list_chores(day)]
        events += [Event(day * DAY + 4, self._begin_backups) for day in range(7)]
        troubles = [
            Event(RESTORE.start, partial(lab.shell, "pve3", "qm stop 102 && qm destroy 102")),
            Event(RESTORE.stop, self._restore_vm),
            Event(DAY - 1, self._turn_on_renewal),
            Event(FAILING_START.start, partial(lab.fault, "task-fails", kind="qmstart")),
            Event(FAILING_START.start, partial(lab.power_off, 102)),
            Event(FAILING_START.stop, lab.clear_faults),
        ]
        delays = [
            (SLOW_BOOT.start, self._boot_slowly),
            (BLOCKED_DISKS.start, partial(lab.fault, "blocked-disks", machine=NAME)),
            (BLOCKED_DISKS.stop, lab.clear_faults),
            (BLOCKED_QEMU.start, partial(lab.fault, "blocked-qemu", machine=NAME)),
            (BLOCKED_QEMU.stop, lab.clear_faults),
        ]
        if self.is_slow:
            return events + [Event(night + minute, happen) for night in SLOW_NIGHTS for minute, happen in delays]
        return events + troubles

    def _list_chores(self, day: int) -> Iterator[Event]:
        """Yield a day of the quiet week. A host takes two minutes to shut down, and three to come back."""
        home, lab = self.home, self.lab
        start = day * DAY + OFFSETS_S[day] / 60
        yield Event(start + 4, partial(back_up_in_stop_mode, lab), can_interrupt=True)
        if day * DAY + CHORES_BEGIN in STOP:
            return
        minute = start + CHORES_BEGIN
        for host in self.hosts:
            is_elsewhere = host != self.schedule_host  # a run cannot outlive its own host
            yield Event(minute, partial(lab.fault, "bulk-shutdown", node=host, seconds=3600), can_interrupt=True)
            yield Event(minute + 2, partial(home.kill_host, host), is_elsewhere)
            yield Event(minute + 5, partial(home.revive_host, host), is_elsewhere)
            minute += CHORE_MINUTES
        name = f"k3s-vm-{self.hosts[day % len(self.hosts)]}"
        yield Event(minute, partial(lab.shell, name, "systemctl reboot"), can_interrupt=True)
        yield Event(minute + 60, partial(self._test_self_repair, name))

    def _test_self_repair(self, name: str) -> None:
        self.lab.shell(name, "systemctl poweroff")
        self.self_test_count += 1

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
        self.home.set(RENEW_AFTER_DAYS=7)
        self.home.must("schedule", "--yes")

    def _run(self, minute: int) -> Run:
        request_count = len(self.lab.requests)
        disks = self._read_os_disks()
        (run,) = self.home.scheduled_runs()
        sent = self.home.taken()
        return Run(
            minute,
            messages=[message for message in sent if message.path == "/topic"],
            has_failed=run.exit_code != 0,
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
        most_messages = 20 if self.is_troubled else 3 + 3 * len(outages) + self.self_test_count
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
        urgent = [one for run in runs for one in run.messages if one.priority == "high"]
        state = next(self.home.machines[self.schedule_host].home.rglob("messages")).parent
        files = [file for file in state.rglob("*") if file.is_file()]
        logs = [file for file in files if file.suffix == ".log"]
        return [
            Count("scheduled runs", len(runs), 1, 7 * DAY // self.interval),
            Count("of them, runs that found a failure", sum(run.has_failed for run in runs), 0, len(runs)),
            Count("urgent messages", len(urgent), 0, 0 if self.is_quiet else most_messages),
            Count("VMs reset, other than for a new OS", len(other_resets), 0, 0),
            Count("notifications", sum(len(run.messages) for run in runs), self.self_test_count, most_messages),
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
            Count("log files", len(logs), 0, 62),  # 20 of each of the three kinds of scheduled runs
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
    parser.add_argument("--hosts", type=int, choices=(1, 3), default=3, help="the size of the quiet week's home")
    sparse = f"run only hourly, except after a failed run and for {DENSE_MINUTES} minutes after each event"
    parser.add_argument("--sparse", action="store_true", help=sparse)
    parser.add_argument("--hours", type=int, default=7 * 24, help="play only the first hours")
    parser.add_argument("--virtual-ip", action="store_true", help="give the cluster a virtual IP")


def main(arguments: argparse.Namespace) -> int:
    """Print each notification, and then the figures. Return 0 if all of them are in their range."""
    if arguments.kind != "quiet" and (arguments.hosts != 3 or arguments.sparse):
        raise argparse.ArgumentError(None, "--hosts and --sparse are only for the quiet week")
    with open_home(arguments.hosts) as home:
        address = home.lab.network.guest(200) if arguments.virtual_ip else None
        week = Week(home, arguments.kind, is_sparse=arguments.sparse, virtual_ip=address)
        week.play(range(0, 60 * arguments.hours, arguments.every), _print_run)
        counts = week.count()
    for count in counts:
        verdict = "" if count.is_right else f"  WRONG: expected {count.least} to {count.most}"
        sys.stdout.write(f"{count.value:6}  {count.name}{verdict}\n")
    return int(not all(count.is_right for count in counts))
