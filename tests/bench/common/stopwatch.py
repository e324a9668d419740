"""Times `homelab recover` in simulated time, with the delays of `scripts/bench --repair`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from unittest.mock import patch

from bench.common.timing import OverlappingClock, is_node_ready, silent_addresses
from pvelab.lab import Lab
from pvelab.proxmox.rules.disks import copy_parts
from pvelab.proxmox.state import World

LONGEST_START_S = 120


class Times(NamedTuple):
    """In seconds from the start of `recover`."""

    ready_s: float
    """Until the last machine was Ready for good."""
    unavoidable_s: float
    finished_s: float

    @property
    def ratio(self) -> float:
        return self.ready_s / self.unavoidable_s


@dataclass(slots=True)
class _Boot:
    """What one machine has done since it was last powered on, or since the stopwatch was started."""

    boot_id: str
    boot_s: float = 0
    k3s_s: float = 0
    """The duration of its latest start of k3s, until its Node was Ready."""
    has_booted: bool = False
    is_k3s_on: bool = False
    is_starting: bool = False


@dataclass
class Stopwatch:
    """Give its `clock` to the emulator. `times` stays None if no machine starts k3s.

    The unavoidable time is the longest restore or import of a disk, one boot and one start of k3s. All VMs could take
    these steps side by side, so a second VM, a second boot and etcd's reset count against homelab.
    """

    lists_requests: bool = False
    """Whether the timeline has every request, which makes them slower."""
    clock: OverlappingClock = field(default_factory=OverlappingClock)
    times: Times | None = None
    timeline: list[tuple[float, str]] = field(default_factory=list)
    _boots: dict[str, _Boot] = field(default_factory=dict)
    _k3s_starts_s: dict[str, float] = field(default_factory=dict)
    _watched_at: float = 0
    _ready_at: float = 0

    @contextmanager
    def timing(self, lab: Lab) -> Iterator[None]:
        clock = self.clock
        started_at = self._watched_at = clock.now()
        self._boots, self._k3s_starts_s, self.timeline = lab.look(_list_present_boots), {}, []

        def note(what: object) -> None:
            self.timeline.append((clock.now() - started_at, str(what)))

        def note_request(arrival: Any) -> None:
            what = arrival.command_line.partition("\n")[0] or f"{arrival.method} {arrival.path}"
            note(f"{arrival.machine}: {what}")

        lab.look(lambda world: setattr(world.clock, "timer", clock.timer))
        with (
            patch("pvelab.proxmox.rules.disks.copy_parts", wraps=copy_parts) as copying,
            silent_addresses(lab, clock, lambda address: note(f"a connection to {address[0]} timed out")),
            lab.listening(note_request) if self.lists_requests else nullcontext(),
            clock.running(lambda: lab.look(self._watch)),
        ):
            yield
            finished_s = clock.now() - started_at
            for _ in range(LONGEST_START_S):  # the last step may only have started a VM
                if all(boot.has_booted and not boot.is_starting for boot in list(self._boots.values())):
                    break
                clock.sleep(1)
        lab.look(lambda world: setattr(world.clock, "timer", None))
        if not self._k3s_starts_s:
            return

        copy_s = max((sum(copy_parts(*call.args)) for call in copying.call_args_list), default=0)
        boot_s = max(boot.boot_s for boot in self._boots.values())
        boot_s += lab.look(lambda world: world.timings.start_s) if boot_s else 0
        k3s_s = min(self._k3s_starts_s.values())  # a longer start may have waited for homelab's work elsewhere
        self.times = Times(self._ready_at - started_at, copy_s + boot_s + k3s_s, finished_s)

    def _watch(self, world: World) -> None:
        now = world.clock.now()
        passed_s, self._watched_at = now - self._watched_at, now
        for name, machine in _list_machines(world).items():
            if name not in self._boots or self._boots[name].boot_id != machine.boot_id:
                self._boots[name] = _Boot(machine.boot_id)
            boot = self._boots[name]
            states = _list_k3s_states(machine)
            boot.has_booted |= bool(states) or machine.cloud_init.status == "done"  # a restored k3s starts by itself
            if not boot.has_booted:
                boot.boot_s += passed_s

            if states and not boot.is_k3s_on:
                boot.is_starting, boot.k3s_s = True, 0
            boot.is_k3s_on = bool(states)
            if not (boot.is_starting and boot.is_k3s_on):
                continue
            boot.k3s_s += passed_s
            if states == {"active"} and is_node_ready(world, machine):
                boot.is_starting = False
                self._k3s_starts_s[name], self._ready_at = boot.k3s_s, now


def _list_machines(world: World) -> dict[str, Any]:
    machines = {vm.config.get("name", ""): world.guests.machine_if_on(vm) for vm in world.vms.values() if vm.is_running}
    return {name: machine for name, machine in machines.items() if machine}


def _list_k3s_states(machine: Any) -> set[str]:
    return {unit.active for name, unit in machine.systemd.units.items() if name.startswith("k3s")} - {"inactive"}


def _list_present_boots(world: World) -> dict[str, _Boot]:
    machines = _list_machines(world).items()
    return {name: _Boot(machine.boot_id, is_k3s_on=bool(_list_k3s_states(machine))) for name, machine in machines}
