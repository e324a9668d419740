"""Let a photo library grow for sixty nights on mini PCs with one SSD of 512 GB, and check its nightly backups.

It grows from 60 to 90 GiB, and must be backed up every night, with its full history. It then grows by 5 GiB a night
until the backups end, of which the owner must have been warned. No pool may get nearly full.

With `--neighbour`, each host has another guest with a thin disk of 100 GiB, which holds 40 GiB.
"""

import argparse
import re
import sys
from dataclasses import replace

from bench.common.household import open_home
from pvelab.lab import GIB, LOCAL, LOCAL_LVM, NodeSpec
from pvelab.spec import LOCAL_ZFS
from support import library
from support.quick_start import QuickStart
from support.scenarios.nights import DAY_S, begin_night

POOLS = {"lvm": replace(LOCAL_LVM, size_bytes=349 * GIB), "zfs": replace(LOCAL_ZFS, size_bytes=455 * GIB)}
HOMES = {f"{count}-{kind}": (count, pool) for count in (1, 3) for kind, pool in POOLS.items()}
NIGHTS = 60
FIRST_GIB, PROMISED_GIB, STEP_GIB, DISK_GIB = 60, 90, 5, 150
MIN_HISTORY_DAYS = 28
NEIGHBOUR_GIB, NEIGHBOUR_USED_GIB = 100, 40


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--home", choices=HOMES, help="only the home with this many hosts and this kind of pool")
    parser.add_argument("--neighbour", action="store_true", help="add another guest to each pool")


def main(arguments: argparse.Namespace) -> int:
    """Print what each home has seen, and return 1 if one has a problem."""
    has_failed = False
    for name in [arguments.home] if arguments.home else HOMES:
        count, pool = HOMES[name]
        hosts = tuple(NodeSpec(f"pve{n + 1}", 4, 16_384, (LOCAL, pool), disk_storage=pool.name) for n in range(count))
        with open_home(hosts, is_exact=False) as home:
            say(f"{name}:")
            problems = GrowingHome(home, [host.name for host in hosts], pool).live(has_neighbours=arguments.neighbour)
        say(f"  {'; '.join(problems) or 'ok'}")
        has_failed = has_failed or bool(problems)
    return int(has_failed)


class GrowingHome:
    """The last host's VM has the library."""

    def __init__(self, home: QuickStart, hosts: list[str], pool) -> None:
        self.home, self.hosts, self.pool = home, hosts, pool
        self.least_free_gib = pool.size_bytes / GIB
        self.titles: list[str] = []

    def live(self, *, has_neighbours: bool) -> list[str]:
        """Return the problems."""
        self._set_up()
        for vmid, host in enumerate(self.hosts if has_neighbours else (), start=200):
            library.add_guest(self.home.lab, host, self.pool.name, NEIGHBOUR_GIB, NEIGHBOUR_USED_GIB, vmid)
        sizes = [FIRST_GIB + (PROMISED_GIB - FIRST_GIB) * night / (NIGHTS - 1) for night in range(NIGHTS)]
        missed_count = sum(not self._pass_night(gib) for gib in sizes)
        ages = self._list_ages()
        say(f"  after {NIGHTS} nights, the archives are {', '.join(map(str, ages))} days old")

        largest_gib = PROMISED_GIB
        while largest_gib < DISK_GIB and self._pass_night(largest_gib + STEP_GIB):
            largest_gib += STEP_GIB
        has_ended = largest_gib < DISK_GIB
        is_warned = any("will run out of room" in title for title in self.titles)
        for _ in range(3 * has_ended):
            self._pass_night(largest_gib + STEP_GIB)
        say(f"  the largest library that is backed up has {largest_gib} GiB{'' if has_ended else ' or more'}")
        say(f"  at the end, the archives are {', '.join(map(str, self._list_ages()))} days old")
        say(f"  the least free space in any pool was {self.least_free_gib:.0f} GiB")

        checks = {
            f"{missed_count} nights have no backup": missed_count,
            "the history is too short": max(ages) < MIN_HISTORY_DAYS or ages[:14] != list(range(14)),
            "the backups have ended without a warning": has_ended and not is_warned,
            "their end is no alert": has_ended and not any(title.endswith("needs attention") for title in self.titles),
            "a pool was nearly full": self.least_free_gib * GIB < self.pool.size_bytes / 10,
        }
        return [problem for problem, has_happened in checks.items() if has_happened]

    def _set_up(self) -> None:
        self.home.create(VM_DISK_SIZE="200G", **{f"VM_DISK_SIZE_{number}": None for number in (1, 2, 3)})
        self.home.lab.fault("pod-on", node=f"k3s-vm-{self.hosts[-1]}", kind="local-path", pod="photos")
        for host in self.hosts:
            library.hold(self.home.lab, host, 0)

    def _pass_night(self, gib: float) -> bool:
        """Return whether a library of this size has got its backup."""
        home = self.home
        library.hold(home.lab, self.hosts[-1], gib)
        begin_night(home)
        home.tick(20 * len(self.hosts), every=20)

        free_gib = (library.measure_free_gib(home.lab, host, self.pool.name) for host in self.hosts)
        self.least_free_gib = min(self.least_free_gib, *free_gib)
        for message in home.taken():
            self.titles.append(message.title)
            further = re.findall(r"(?m)^Also: (.*)", message.text)
            say(f"  at {gib:.0f} GiB: {'; also: '.join([message.title, *further])}")
        return self._list_ages()[:1] == [0]

    def _list_ages(self) -> list[int]:
        """Return the ages of the archives in days, the newest first."""
        days = (library.parse_time(path) // DAY_S for path in library.list_all_archives(self.home.lab))
        return sorted(int(self.home.clock.now() // DAY_S - day) for day in days)


def say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()
