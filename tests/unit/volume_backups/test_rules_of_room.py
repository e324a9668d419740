"""Random homes live by the pure decisions about room and history. `scripts/bench --rooms` plays some in full.

A pool counts its own blocks here, and states the reserves again, so that the decisions are not their own judge.
"""

from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random

import pytest

from homelab.model import GIB
from homelab.model.archive import Archive
from homelab.volume_backups.choice import Need, choose_place, has_roomy_folder
from homelab.volume_backups.places import FolderPlace, StorePlace, Survival
from unit.archive_places import time_of
from unit.backup_home import storage
from unit.builders import DAY_S

NIGHTS = 45
SEEDS = range(40)
FOLDER, STORE = "folder", "store"


@dataclass
class Vm:
    """Sizes are in bytes."""

    name: str
    size: int
    growth: int
    churn: int
    """What it overwrites in a day."""
    history: list[Archive] = field(default_factory=list)
    first_of_days: dict[int, Archive] = field(default_factory=dict)


@dataclass
class Pool:
    """A drive, with a folder for backups, a store, or both."""

    name: str
    size: int
    kinds: tuple[str, ...]
    survival: Survival
    vms: list[Vm]
    holds_guests: bool = False
    other_guests: int = 0

    @property
    def free(self):
        guests = sum(vm.size for vm in self.vms) * self.holds_guests + self.other_guests
        return self.size - guests - sum(map(self.measure, self.kinds))

    @property
    def reserve(self):
        fifth = max(self.size, 80 * GIB) // 5
        return fifth if self.holds_guests else min(fifth, 100 * GIB)

    def list_in(self, kind, vm):
        return [archive for archive in vm.history if archive.storage == f"{self.name}-{kind}"]

    def measure(self, kind):
        return sum(count_blocks(kind, vm, self.list_in(kind, vm)) for vm in self.vms)

    def count_cost(self, kind, vm, now):
        """Return what the VM's next archive really takes."""
        held = self.list_in(kind, vm)
        return count_blocks(kind, vm, [make_archive(self, kind, vm, now), *held]) - count_blocks(kind, vm, held)

    def read_place(self, kind):
        state = storage(f"{self.name}-{kind}", "dir", "backup", 0, 0)._replace(total_bytes=self.measure(kind))
        archives = sorted((one for vm in self.vms for one in self.list_in(kind, vm)), key=lambda one: -one.saved_at)
        place_type = StorePlace if kind == STORE else FolderPlace
        return place_type(state, self.name, [state], self.size, self.free, self.holds_guests, archives)


def make_archive(pool, kind, vm, now):
    return Archive(f"{pool.name}-{kind}:{vm.name}-{now}", "", 1, vm.name, now, vm.size * 17 // 16)


def count_blocks(kind, vm, history):
    if kind == FOLDER or not history:
        return sum(archive.size_bytes for archive in history)
    changes = (min(old.size_bytes, vm.churn * (new.saved_at - old.saved_at) // DAY_S) for new, old in pairwise(history))
    return history[0].size_bytes + sum(changes)


class Home:
    def __init__(self, seed):
        self.random = draw = Random(seed)
        self.vms = [
            Vm(
                name,
                draw.choice([5, 20, 60, 110]) * GIB,
                draw.choice([0, GIB // 4, GIB]),
                draw.choice([1, 8, 40]) << 28,
            )
            for name in "ab"[: draw.randint(1, 2)]
        ]
        size, kinds = draw.choice([(349, (STORE,)), (455, (FOLDER, STORE)), (455, (FOLDER,)), (1800, (FOLDER, STORE))])
        self.pools = [Pool("own", size * GIB, kinds, Survival.MISTAKE, self.vms, holds_guests=True)]
        if added_gib := draw.choice([0, 0, 60, 250, 2000]):
            self.pools.append(Pool("added", added_gib * GIB, (FOLDER,), Survival.HOST, self.vms))
        self.relieved = set()
        self.events = Counter()

    def live(self):
        own = self.pools[0]
        for day in range(1, NIGHTS + 1):
            for number, vm in enumerate(self.vms):
                self.pass_night(vm, day, time_of(day) + 3600 + number)
            if self.random.random() < 0.15:
                self.back_up(self.random.choice(self.vms), time_of(day + 0.8))

            for vm in self.vms:
                vm.size += min(vm.growth, max(own.free, 0))
            if self.random.random() < 0.1:
                own.other_guests = self.random.randint(0, max(own.free, 0) + own.other_guests)
            self.relieve(own)
            self.check_last_week(day)

    def pass_night(self, vm, day, now):
        """A second try avoids a place that has reached its limit, and follows a backup that was cut."""
        is_allowed = any(self.allows(pool, kind, vm, now) for pool in self.pools for kind in pool.kinds)
        is_cut = self.random.random() < 0.05
        failing = []
        archive = self.back_up(vm, now, failing, is_cut=is_cut) or self.back_up(vm, now, failing)
        if not archive and is_cut:  # there is time for a third
            archive = self.back_up(vm, now, failing)

        assert archive or not is_allowed
        self.events["saved" if archive else "alerted"] += 1
        if archive:
            vm.first_of_days[day] = archive

    def allows(self, pool, kind, vm, now):
        """Return whether the reserve allows an archive, beside the allowance for changes that a store demands."""
        if kind == STORE:
            return pool.count_cost(kind, vm, now) + vm.size // 25 <= pool.free - pool.reserve
        spare = [one for other in self.vms for one in pool.list_in(kind, other) if one != other.history[0]]
        return vm.size * 1.07 <= pool.free - pool.reserve + sum(archive.size_bytes for archive in spare)

    def back_up(self, vm, now, failing=None, *, is_cut=False):
        failing = [] if failing is None else failing
        need = Need(vm.size, now, vm.history, [one.history for one in self.vms if one is not vm], failing)
        existing = [(pool.read_place(kind), pool.survival) for pool in self.pools for kind in pool.kinds]
        candidates = [
            (place, survival)
            for place, survival in existing
            if place.archives or not (place.shares_blocks and has_roomy_folder(existing, need, survival))
        ]
        choice = choose_place(candidates, need)
        if choice is None:
            return None

        pool = next(pool for pool in self.pools if pool.name == choice.place.folder)
        kind = STORE if choice.place.shares_blocks else FOLDER
        assert not (choice.displaced and kind == STORE)
        self.delete(choice.displaced, "displaced")
        assert pool.free - choice.limit_bytes >= pool.reserve  # even if the writer goes on to its limit
        if pool.count_cost(kind, vm, now) > choice.limit_bytes:
            failing.append(choice.place.title)
            self.events["over the limit"] += 1
            return None
        if is_cut:
            return None

        vm.history.insert(0, archive := make_archive(pool, kind, vm, now))
        for place in (pool.read_place(kind) for pool in self.pools for kind in pool.kinds):
            yielding = place.list_yielding(vm.history)
            self.delete(place.list_expired(vm.history), "expired")
            self.delete(yielding, "yielded")
        return archive

    def delete(self, archives, reason):
        self.events[reason] += len(archives)
        for vm in self.vms:
            assert reason == "relieved" or not set(vm.history[:1]) & set(archives)
            vm.history = [archive for archive in vm.history if archive not in archives]

    def relieve(self, pool):
        for kind in pool.kinds:
            while (place := pool.read_place(kind)).is_full and place.archives:
                batch = place.select_for_relief(place.archives[::-1])
                self.relieved.update(batch)
                self.delete(batch, "relieved")
        assert pool.free > pool.size // 10 or not any(map(pool.measure, pool.kinds))

    def check_last_week(self, today):
        for vm in self.vms:
            firsts = [vm.first_of_days[day] for day in range(today - 6, today + 1) if day in vm.first_of_days]
            stored = {archive for archive in firsts if archive.storage.endswith(STORE)}
            assert stored - self.relieved <= set(vm.history)


@pytest.mark.parametrize("first_seed", SEEDS[::20])
def test_backups_keep_the_reserves_go_on_while_those_allow_it_and_keep_a_week_in_a_store(first_seed):
    events = Counter()
    for seed in range(first_seed, first_seed + 20):
        home = Home(seed)
        home.live()
        events += home.events

    assert set(events) == {"saved", "alerted", "over the limit", "displaced", "expired", "yielded", "relieved"}
