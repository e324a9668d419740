"""Let random homes with one SSD of 512 GB live for forty nights, and check the rules of room and history.

A home has a library that grows, a database that changes, another guest that grows and shrinks, power cuts during
backups, backups on demand, and perhaps a second disk. After each night:

- No backup has left its storage with less than the reserve.
- The night has a backup if a reserve allows it. Otherwise an alert is open, unless a crash has paused the backups.
- A store has the first archive of each of the last seven days, unless a message says that a full pool has cost it.
"""

import argparse
from collections import Counter
from random import Random

import pytest

from bench.common.household import open_home
from bench.library import POOLS, say
from pvelab.lab import GIB, LOCAL, NodeSpec
from pvelab.proxmox import store_volume
from pvelab.spec import StorageSpec
from support import library
from support.quick_start import QuickStart
from support.scenarios.nights import DAY_S, begin_night

NIGHTS = 40
HOST = "pve1"
DISK = "usb"
MAX_LIBRARY_GIB = 140
SLACK_GIB = 2
"""The emulator's VM also holds a few files of its own."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--homes", type=int, default=10, help="how many homes to play (default: 10)")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the first home (default: 1)")


def main(arguments: argparse.Namespace) -> int:
    """Print what each home has seen, and return 1 if one has broken a rule."""
    has_failed = False
    for seed in range(arguments.seed, arguments.seed + arguments.homes):
        random = Random(seed)
        pool = POOLS[random.choice(sorted(POOLS))]
        disks = [
            StorageSpec(DISK, "dir", ("backup",), gib * GIB, f"/mnt/pve/{DISK}", "hdd")
            for gib in random.choice([(), (), (250,)])
        ]
        churn_gib = random.choice([0.3, 3, 8])
        host = NodeSpec(HOST, 4, 16_384, (LOCAL, pool, *disks), disk_storage=pool.name)
        with open_home(host, is_exact=False) as home, pytest.MonkeyPatch.context() as patch:
            patch.setattr(store_volume, "CHANGED_BYTES_PER_S", churn_gib * GIB / DAY_S)
            life = RandomHome(home, random, pool, churn_gib)
            problems = life.live()

        events = ", ".join(f"{count} {event}" for event, count in sorted(life.events.items()))
        say(f"{seed}: {pool.name}{' and a disk' * len(disks)}, {churn_gib} GiB of changes a day; {events}")
        say(f"  {'; '.join(problems) or 'ok'}")
        has_failed = has_failed or bool(problems)
    return int(has_failed)


class RandomHome:
    def __init__(self, home: QuickStart, random: Random, pool: StorageSpec, churn_gib: float) -> None:
        self.home, self.lab, self.random, self.pool, self.churn_gib = home, home.lab, random, pool, churn_gib
        self.library_gib = random.choice([20, 60, 100])
        self.guest_gib = 0.0
        self.events: Counter[str] = Counter()
        self.first_of_days: dict[int, str] = {}
        self.paused_until = 0.0
        self.is_alert_open = False

    @property
    def free_gib(self) -> float:
        return library.measure_free_gib(self.lab, HOST, self.pool.name)

    def live(self) -> list[str]:
        """Return the broken rules."""
        self.home.create(VM_DISK_SIZE="200G", VM_DISK_SIZE_1=None)
        self.lab.fault("pod-on", node=f"k3s-vm-{HOST}", kind="local-path", pod="photos")
        library.hold(self.lab, HOST, self.library_gib)
        library.add_guest(self.lab, HOST, self.pool.name, 400, 0)

        problems = []
        for night in range(NIGHTS):
            problems += [f"night {night}: {problem}" for problem in self._pass_night()]
            self._pass_day()
        return problems

    def _pass_night(self) -> list[str]:
        home = self.home
        before = library.list_all_archives(self.lab)
        is_allowed = self._does_reserve_allow(before) and home.clock.now() > self.paused_until
        is_cut = self.random.random() < 0.05
        self.lab.fault("slow-imports", seconds=3600 * is_cut)
        begin_night(home)
        if is_cut and any(vm["config"].get("lock") for vm in self.lab.snapshot()["vms"].values()):
            self._cut_power()
        self.lab.fault("slow-imports", seconds=0)
        home.tick(20, every=20)
        if not set(library.list_all_archives(self.lab)) - set(before):
            home.tick(360, every=60)

        self._read_messages()
        is_paused = home.clock.now() < self.paused_until
        archives = library.list_all_archives(self.lab)
        new = [path for path in archives if path not in before]
        self.events["nights with a backup" if new else "without"] += 1
        today = int(home.clock.now() // DAY_S)
        if new and "/homelab-local-" in new[0]:
            self.first_of_days[today] = new[0]

        last_week = {path for day, path in self.first_of_days.items() if day > today - 7}
        checks = {
            "a backup has taken the reserve": new and self._measure_room_gib(new[0]) < 0,
            "there is room, but no backup": is_allowed and not (new or is_paused),
            "there is neither a backup nor an alert": not (new or is_paused or self.is_alert_open),
            "an archive of the last week is gone": last_week - set(archives),
        }
        return [problem for problem, has_happened in checks.items() if has_happened]

    def _does_reserve_allow(self, archives: list[str]) -> bool:
        """Return whether the pool certainly has room for the next archive in a store."""
        whole_gib = (self.library_gib + library.SYSTEM_GIB) * 1.07
        stored = [path for path in archives if "/homelab-local-" in path]
        cost_gib = whole_gib
        if stored:
            days = (self.home.clock.now() - library.parse_time(stored[-1])) // DAY_S + 1
            cost_gib = min(days * (self.churn_gib + 1.07), whole_gib) + whole_gib * 0.03
        return self.free_gib - self.pool.size_bytes / GIB / 5 > cost_gib + SLACK_GIB

    def _measure_room_gib(self, archive: str) -> float:
        """Return the free space above the reserve, where this archive is."""
        if f"/{DISK}/" in archive:
            return library.measure_free_gib(self.lab, HOST, DISK) - 250 / 5
        if "/var/lib/vz/" in archive and self.pool.type != "zfspool":
            return library.measure_free_gib(self.lab, HOST, LOCAL.name) - LOCAL.size_bytes / GIB / 5
        return self.free_gib - self.pool.size_bytes / GIB / 5

    def _cut_power(self) -> None:
        self.events["power cuts"] += 1
        self.home.kill_host(HOST)
        self.home.clock.advance(240)
        self.home.revive_host(HOST)
        self.home.tick(12, every=4)

    def _pass_day(self) -> None:
        home, random = self.home, self.random
        if self.library_gib < MAX_LIBRARY_GIB and self.free_gib > 20:
            self.library_gib += random.choice([0, 0, 1])
            library.hold(self.lab, HOST, self.library_gib)
        if random.random() < 0.1:  # the guests alone never fill the pool
            self.guest_gib = random.uniform(0, self.guest_gib + self.free_gib - 15)
            library.fill_guest(self.lab, self.guest_gib)
        if random.random() < 0.1:
            home.clock.advance(8 * 3600)
            self.events["on demand"] += home.laptop("backup", "--volumes").exit_code == 0
        home.tick(20, every=20)
        self._read_messages()

    def _read_messages(self) -> None:
        for message in self.home.taken():
            text = f"{message.title} {message.text}"
            if message.title.endswith(("needs attention", "healthy again")):
                self.is_alert_open = message.title.endswith("needs attention")
            if "pause for a week" in text and self.home.clock.now() > self.paused_until:
                self.paused_until = self.home.clock.now() + 7 * DAY_S
            if "homelab has deleted" in text:
                self.events["reliefs"] += 1
                left = library.list_all_archives(self.lab)
                self.first_of_days = {day: path for day, path in self.first_of_days.items() if path in left}
