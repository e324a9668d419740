"""Measure how long a VM stays down after a trouble has passed, if its owner does nothing.

Each row combines an accident with one failed request of its repair, or with a trouble that lasts three hours. The home
is that of the quick start, and time is simulated. For two hours after the trouble, scheduled runs come every two
minutes. During the trouble and after those hours, they are rarer, so a long time may be overstated.
"""

import argparse
import re
import sys
from collections.abc import Callable, Iterator
from typing import NamedTuple

from bench.common.healing import is_ready, run_schedule_until
from bench.common.household import open_home
from pvelab.lab import Action, Arrival
from support.quick_start import DAY, HOUR, QuickStart

HOST, VM = "pve1", "k3s-vm-pve1"
TROUBLE_MINUTES = 3 * HOUR
GIVE_UP_AFTER_MINUTES = 3 * DAY
REQUEST_AIM_MINUTES = 90

ACCIDENTS: dict[str, Callable[[QuickStart], object]] = {
    "crash": lambda home: home.crash(HOST),
    "hang": lambda home: home.lab.fault("panic", machine=VM),
    "broken-os": lambda home: home.break_os(HOST),
}


class Step(NamedTuple):
    """A request of a repair."""

    pattern: str
    """Is found in its method, path, parameters and command line."""
    accidents: tuple[str, ...] = ("broken-os",)
    """The accidents whose repair sends it."""
    number: int = 1
    """Which of the matching requests fails."""
    host_counts: tuple[int, ...] = (1, 3)
    """The old disk is read only if no other server can say where the pods keep their files."""


STEPS = {
    "lock": Step("POST /pools", tuple(ACCIDENTS)),
    "start": Step("POST .*/100/status/start", tuple(ACCIDENTS)),
    "shutdown": Step("POST .*/100/status/shutdown", ("hang", "broken-os")),
    "stop": Step("POST .*/100/status/stop", ("hang", "broken-os")),
    "second-start": Step("POST .*/100/status/start", number=2),
    "test-vm": Step("POST /nodes/pve1/qemu "),
    "notes": Step("(PUT|POST) .*/100/config .*homelab-unfinished"),
    "second-shutdown": Step("POST .*/100/status/shutdown", number=2),
    "import": Step("import-from"),
    "resize": Step("PUT .*/100/resize"),
    "start-new-os": Step("POST .*/100/status/start", number=3),
    "mount-data": Step("systemctl start /var/lib/homelab/data"),
    "attach-old-disk": Step("serial=homelab-old", host_counts=(1,)),
    "read-old-disk": Step("mount -o ro", host_counts=(1,)),
    "detach-old-disk": Step("'delete': 'scsi", host_counts=(1,)),
    "cloud-init": Step("cloud-init status"),
    "restore-home": Step("rsync .* /home/$"),
    "restore-k3s": Step("select all"),
    "start-k3s": Step("start --no-block k3s"),
    "packages": Step("apt-get"),
}

NO_MEMORY = "kvm: cannot set up guest memory 'pc.ram': Cannot allocate memory"
LOCK_TIMEOUT = "can't lock file '/var/lock/pve-manager/pve-storage-local-lvm' - got timeout"
TROUBLES = {
    "no-internet": ("no-internet", {}),
    "full-pool": ("storage-full", {"node": HOST, "storage": "local-lvm"}),
    "full-local": ("storage-full", {"node": HOST, "storage": "local"}),
    "no-memory": ("task-fails", {"kind": "qmstart", "text": "start failed: QEMU exited with code 1", "log": NO_MEMORY}),
    "storage-lock": ("task-fails", {"kind": "resize", "text": LOCK_TIMEOUT}),
    "api-down": ("api-down", {}),
    "bridge-down": ("bridge-down", {"node": HOST}),
    "apt-lock": ("apt-lock", {}),
    "cloud-init-hangs": ("cloud-init", {"how": "hang"}),
    "no-route": ("no-default-route", {}),
    "backup-job": ("backup-job", {"node": HOST, "seconds": 9000.0}),
    "slow-boot": ("slow-boot", {"seconds": 900.0}),
}
"""The emulator's fault for each trouble, and its options."""


class Row(NamedTuple):
    host_count: int
    accident: str
    trouble: str
    """A key of STEPS or of TROUBLES."""

    def __str__(self) -> str:
        kind = "one failed request" if self.trouble in STEPS else "three hours"
        return f"--hosts {self.host_count}, {self.accident}, {self.trouble} ({kind})"


def measure(home: QuickStart, row: Row) -> float | None:
    """Play the row in a healthy home. Return the minutes from the trouble's end until the node is Ready, or None."""
    home.tick()
    old_os = home.os_of(HOST)

    def is_back() -> bool:
        if row.accident == "broken-os" and home.os_of(HOST) == old_os:
            return False
        return is_ready(home, VM)

    ACCIDENTS[row.accident](home)
    if row.trouble in STEPS:
        ended_at = _fail_once(home, STEPS[row.trouble])
    else:
        fault, options = TROUBLES[row.trouble]
        end_trouble = home.lab.lasting_fault(fault, **options)
        home.tick(TROUBLE_MINUTES, every=12, until=is_back)
        end_trouble()
        ended_at = home.clock.now()

    return run_schedule_until(home, is_back, ended_at, GIVE_UP_AFTER_MINUTES)


def _fail_once(home: QuickStart, step: Step) -> float:
    """Let the schedule run until it has sent the request, which fails. Return when that was."""
    times = []

    def answer(arrival: Arrival) -> Action | None:
        if not re.search(step.pattern, f"{arrival.method} {arrival.path} {arrival.params} {arrival.command_line}"):
            return None
        times.append(home.clock.now())
        if len(times) != step.number:
            return None
        return Action("answer", 500 if arrival.method else 1, "Resource temporarily unavailable")

    home.lab.on_request(answer)
    home.tick(TROUBLE_MINUTES, every=12, until=lambda: len(times) >= step.number)
    if len(times) < step.number:
        raise SystemExit(f"the repair has not sent {step}")
    return times[step.number - 1]


def list_rows(arguments: argparse.Namespace) -> Iterator[Row]:
    for host_count in arguments.hosts:
        for accident in arguments.accident:
            for trouble in arguments.trouble:
                step = STEPS.get(trouble)
                if step is None or (accident in step.accidents and host_count in step.host_counts):
                    yield Row(host_count, accident, trouble)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    troubles = [*STEPS, *TROUBLES]
    parser.add_argument("--hosts", type=int, choices=(1, 3), nargs="+", default=[1, 3], help="only these homes")
    parser.add_argument("--accident", choices=ACCIDENTS, nargs="+", default=list(ACCIDENTS), help="only these")
    parser.add_argument("--trouble", choices=troubles, nargs="+", default=troubles, help="only these")


def main(arguments: argparse.Namespace) -> int:
    """Print each measurement. Return 0 if every VM comes back, and in time after a single failed request."""
    is_reached = True
    for row in list_rows(arguments):
        with open_home(row.host_count) as home:
            home.create()
            minutes = measure(home, row)

        figure = "never" if minutes is None else f"{minutes:.0f} minutes"
        is_late = minutes is None or (row.trouble in STEPS and minutes > REQUEST_AIM_MINUTES)
        sys.stdout.write(f"{row}: {figure}{' (MISSED)' if is_late else ''}\n")
        sys.stdout.flush()
        is_reached = is_reached and not is_late
    return int(not is_reached)
