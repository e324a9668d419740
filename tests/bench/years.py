"""Simulate three years in which the owner does nothing, and print every message and the minutes without a cluster.

Each year has a crash and a broken OS. In the second, Ubuntu signs its images with a new key. Adopted VMs get no broken
OS, because their rebuild needs the owner. The schedule runs every two minutes around the events, and otherwise every
ten days. The cluster counts as down for each step of the clock that begins or ends without etcd's quorum.

The mini PC has the storages of a 128 GB disk, and its VM's disks take as much space as real ones. Its owner runs
`renew` each month, but never `prune`. It gets no new key, which that owner would add at once.
"""

import argparse
import json
import sys
from dataclasses import replace

from bench.common.household import open_home
from homelab.model import DAY_S
from pvelab.lab import GIB, LOCAL, LOCAL_LVM, NodeSpec
from pvelab.proxmox.state import World
from support.quick_start import HOUR, QuickStart
from support.scenarios import world

SMALL_STORAGES = (replace(LOCAL, size_bytes=39 * GIB), replace(LOCAL_LVM, size_bytes=54 * GIB))
MINI_PC = NodeSpec("pve1", 4, 8_192, SMALL_STORAGES, disk_storage=LOCAL_LVM.name)
HOSTS: dict[str, int | NodeSpec] = {"one-host": 1, "three-hosts": 3, "adopted": 4, "mini-pc": MINI_PC}
OS_DISK_BYTES = 4 * GIB
DATA_DISK_BYTES = 8 * GIB
"""Estimates of what Ubuntu and k3s write. The emulator's own disks take less than 1 MiB."""
MONTH_DAYS = 30
FIRST_RENEWAL_DAY = 15
"""No OS breaks on the day of a renewal, because its repair would wait for a day, in which no runs are simulated."""
YEARS = 3
YEAR_DAYS = 365
CRASH_DAY = 30
BROKEN_OS_DAY = 60
"""Both events come early, so that the certificates are due before the next ones restart k3s."""
NEW_KEY_DAY = YEAR_DAYS + 10
PHOTO = "/var/lib/rancher/k3s/storage/album/photo"


class Years:
    """A home with its schedule on its first host, whose owner is away."""

    def __init__(self, home: QuickStart, kind: str, quiet_days: float = 10, boot_minutes: int = 2) -> None:
        """The schedule runs every `boot_minutes` while an OS is broken."""
        self.home = home
        self.lab = home.lab
        self.clock = home.clock
        self.is_adopted = kind == "adopted"
        self.is_mini_pc = kind == "mini-pc"
        self.titles: list[str] = []
        self.down_s = 0.0
        self._quiet_days = quiet_days
        self._boot_minutes = boot_minutes

        first_host = self.lab.spec.nodes[0].name
        if self.is_adopted:
            self.lab.reset("template-clones", layout="techno-tim", servers=3)
            home.adopt()
            home.schedule(first_host)
        else:
            home.create(first_host)
        self._members = world.ready_members(self.lab)
        self._victim = min(world.servers(self.lab))
        self.lab.shell(self._victim, f"mkdir -p {PHOTO.rpartition('/')[0]}; echo precious > {PHOTO}; sync")

        self._began_at = self._measured_at = self.clock.now()
        self._next_renewal_day = FIRST_RENEWAL_DAY
        self._was_up = True
        self._is_measuring = False
        self.clock.subscribe(self._measure)

    def live(self) -> None:
        self._is_measuring = True
        try:
            self._play_events()
        finally:
            self._is_measuring = False  # a test's clock outlives this emulator

    def _play_events(self) -> None:
        for year in range(YEARS):
            if year == 1 and not self.is_mini_pc:
                self._live_until(NEW_KEY_DAY)
                self.lab.fault("image-renewed", days=NEW_KEY_DAY)
                self.lab.fault("sums-broken", how="other-key")

            self._live_until(year * YEAR_DAYS + CRASH_DAY)
            self._crash(every=2)
            if not self.is_adopted:
                self._live_until(year * YEAR_DAYS + BROKEN_OS_DAY)
                self.lab.lasting_fault("broken-system", vm=self._victim)
                self._crash(every=self._boot_minutes)
        self._live_until(YEARS * YEAR_DAYS)

    def list_problems(self) -> list[str]:
        """Return what is wrong at the end."""
        status = self.home.laptop("status", "--json")
        checks = {
            "not every node is Ready": world.ready_members(self.lab) == self._members,
            "the photo is lost": "precious" in self.lab.shell(self._victim, f"cat {PHOTO} || true"),
            f"status finds a problem:\n{status.text}": json.loads(status.out)["is_healthy"],
        }
        return [problem for problem, is_right in checks.items() if not is_right]

    def _live_until(self, day: int) -> None:
        end = self._began_at + day * DAY_S
        while (left_s := end - self.clock.now()) > 1:
            minutes = min(self._quiet_days * DAY_S, left_s) / 60
            self._tick(minutes, minutes)
            if self.is_mini_pc and self._day >= self._next_renewal_day:
                self._renew()

    @property
    def _day(self) -> int:
        return int((self.clock.now() - self._began_at) // DAY_S)

    def _renew(self) -> None:
        """Publish a new image, and run `renew` on the laptop. The time that it takes counts as an outage."""
        self._next_renewal_day += MONTH_DAYS
        self.lab.fault("image-renewed", days=self._day)
        old_os = self.home.os_of(MINI_PC.name)

        run = self.home.laptop("renew", "--yes")

        result = "kept the OS" if self.home.os_of(MINI_PC.name) == old_os else "installed a new OS"
        self.titles.append(f"day {self._day:4}  {'(owner)':<8} renew {result}, with exit code {run.exit_code}")

    def _crash(self, every: int) -> None:
        """Switch the VM off, and let the schedule run until it is Ready again, and once more for the all-clear."""
        vms = self.lab.snapshot()["vms"]
        self.lab.power_off(next(vmid for vmid, vm in vms.items() if vm["config"]["name"] == self._victim))
        self._measure()

        deadline = self.clock.now() + 4 * HOUR * 60
        self._tick(every, every)
        while self._victim not in self.lab.vitals().live_voters and self.clock.now() < deadline:
            self._tick(every, every)
        self._tick(every, every)

    def _tick(self, minutes: float, every: float) -> None:
        if self.is_mini_pc:
            self.lab.look(_weigh_disks)
        self.home.tick(minutes, every)
        day = self._day
        self.titles += [f"day {day:4}  {message.priority:<8} {message.title}" for message in self.home.taken()]

    def _measure(self) -> None:
        if not self._is_measuring:
            return
        now, is_up = self.clock.now(), self.lab.vitals().has_quorum
        if not (is_up and self._was_up):
            self.down_s += max(now - self._measured_at, 0)
        self._measured_at, self._was_up = now, is_up


def _weigh_disks(state: World) -> None:
    """Let each OS disk and data disk take its space in the pool. Only an OS disk has an image as its origin."""
    for volumes in state.volumes.values():
        for volume in volumes.values():
            if "cloudinit" not in volume.name:
                volume.used_bytes = OS_DISK_BYTES if volume.origin else DATA_DISK_BYTES


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--home", choices=HOSTS, help="only this home")


def main(arguments: argparse.Namespace) -> int:
    """Print each home's years, and return 1 unless all of them end healthy."""
    has_failed = False
    for kind in [arguments.home] if arguments.home else HOSTS:
        with open_home(HOSTS[kind], is_exact=False) as home:
            years = Years(home, kind)
            years.live()
            problems = years.list_problems()
        summary = f"{kind}: {years.down_s / 60:.1f} minutes without a cluster; {'; '.join(problems) or 'ends healthy'}"
        sys.stdout.writelines(f"{line}\n" for line in (*years.titles, summary, ""))
        sys.stdout.flush()
        has_failed = has_failed or bool(problems)
    return int(has_failed)
