"""Kills `homelab recover` before, after and inside its steps. See `scripts/bench --killed-recovery`."""

from __future__ import annotations

import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from crash.aftermath import crash_recovered_vm, find_vmids
from crash.arena import Arena
from crash.disasters import check_schedule
from homelab.recovery.wording import word_act
from homelab.state.records import recovery_progress
from pvelab.lab import Action, Arrival, Lab
from support.clock import SteppingClock
from support.direct import send_requests_directly
from support.quick_start import QuickStart
from support.scenarios import world
from support.scenarios.one_disk import PHOTO, with_photo


class Loss(NamedTuple):
    servers: int
    host: str


LOSSES = {"dead-host": Loss(3, "pve3"), "dead-drive": Loss(1, "pve1"), "deleted-vm": Loss(1, "pve3")}
"""They take one of three servers, the only server and an agent. The schedule runs on pve1."""
WRITES_INSIDE = 4
"""A step that is a command of homelab's is killed after this many of its writes, which are spread evenly."""


class Point(NamedTuple):
    """The journal has recorded that a step begins (`before`), or is about to record its success (`after`).

    `inside` follows the step's write with that number, and `during` cuts that write off. `end` precedes the summary.
    """

    moment: str
    step: int = 0
    write: int = 0

    def __str__(self) -> str:
        return "-".join(str(part) for part in self if part)


class Killed(BaseException):
    """Unwinds a run that counts as dead."""


class _Killer:
    """Ends a run in this process as SIGKILL would: no later request, wait or change of a file takes effect."""

    def __init__(self, home: QuickStart, point: Point | None) -> None:
        self.home, self.point = home, point
        self.steps: dict[int, list[str]] = {}
        self.writes: Counter[int] = Counter()
        self.has_killed = False
        self._step = 0
        self._listeners = ExitStack()
        self._files: dict[Path, bytes | None] = {}

    @contextmanager
    def watching(self) -> Iterator[None]:
        record, record_end, sleep = recovery_progress.record, recovery_progress.record_end, SteppingClock.sleep

        def record_step(journal: Any, progress: Any) -> None:
            if self._step and progress.done == self._step:
                self._reach(Point("after", self._step))
                self._step = 0
            record(journal, progress)
            if progress.begun_at is not None:
                self._step = progress.done + 1
                self.steps[self._step] = word_act(progress.remaining[0]).split()
                self._reach(Point("before", self._step))

        def end(journal: Any) -> None:
            self._reach(Point("end"))
            record_end(journal)

        def sleep_if_alive(clock: SteppingClock, seconds: float) -> None:
            self._require_life()
            sleep(clock, seconds)

        with pytest.MonkeyPatch.context() as patch, self._listeners, suppress(Killed):
            if self.point is None or self.point.moment in ("inside", "during"):
                self._listen()
            patch.setattr(recovery_progress, "record", record_step)
            patch.setattr(recovery_progress, "record_end", end)
            patch.setattr(SteppingClock, "sleep", sleep_if_alive)
            for machine in self.home.machines.values():
                patch.setattr(machine, "before", self._require_life)
            yield
        if self.has_killed:
            self._put_files_back()

    def _listen(self) -> None:
        """Requests are slower from now on, because they have to use a socket."""
        self._listeners.enter_context(self.home.lab.listening(self._take))

    def _take(self, arrival: Arrival) -> Action | None:
        if self.has_killed:
            return Action("reset")
        if not (arrival.is_write and self._step):
            return None
        self.writes[self._step] += 1
        if self.point == Point("inside", self._step, self.writes[self._step]):
            return Action("reset-after", when_cut=self._kill)
        if self.point == Point("during", self._step) and "qmrestore" in arrival.command_line:
            return Action("drop", when_cut=self._kill)
        return None

    def _reach(self, point: Point) -> None:
        if point == self.point:
            self._kill()
            self._listen()
        self._require_life()

    def _require_life(self, *_: object) -> None:
        if self.has_killed:
            raise Killed

    def _kill(self) -> None:
        for path in self.home.folder.rglob("*"):
            with suppress(FileNotFoundError):
                self._files[path] = path.read_bytes() if path.is_file() else None
        self.has_killed = True

    def _put_files_back(self) -> None:
        for path in sorted(set(self.home.folder.rglob("*")) - set(self._files), reverse=True):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
        for path, content in self._files.items():
            if content is not None and not (path.exists() and path.read_bytes() == content):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)


def list_points(arena: Arena, loss: str) -> dict[Point, str]:
    """Recover without a kill, and return each point with the beginning of its step's command."""
    with _lose(arena, loss) as (home, name, _):
        killer = _Killer(home, None)
        with killer.watching():
            home.must("recover", name, "--yes")

    points = {}
    for step, words in killer.steps.items():
        own = [Point("before", step)]
        if words[0] == "qmrestore":
            own.append(Point("during", step))
        elif (count := killer.writes[step]) > 1:
            numbers = {max(count * share // (WRITES_INSIDE + 1), 1) for share in range(1, WRITES_INSIDE + 1)}
            own += [Point("inside", step, number) for number in sorted(numbers)]
        points |= dict.fromkeys(
            [*own, Point("after", step)], " ".join(words[: 2 if words[0] in ("homelab", "qm") else 1])
        )
    return points | {Point("end"): "the summary"}


def play(arena: Arena, loss: str, point: Point) -> str:
    """Kill the recovery, let the schedule run, and recover again. Return what went wrong, or ""."""
    with _lose(arena, loss) as (home, name, vmid):
        lab = home.lab
        killer = _Killer(home, point)
        with killer.watching():
            home.laptop("recover", name, "--yes")
        if not killer.has_killed:
            return "The recovery never came to that point."

        arena.pass_time(120)  # Proxmox finishes its tasks
        before = _describe_vms(lab)
        runs = home.tick(40, every=20)  # longer than the schedule waits before it replaces a deleted VM
        if _describe_vms(lab) != before:
            return "\n".join([f"The schedule has changed {before} to {_describe_vms(lab)}.", *(r.text for r in runs)])

        run = home.laptop("recover", name, "--yes")
        if run.exit_code:
            return f"The second recovery has failed:\n{run.text}"
        wrong = _check_result(home, name, vmid)
        return f"{wrong}\n{run.text}" if wrong else ""


@contextmanager
def _lose(arena: Arena, loss: str) -> Iterator[tuple[QuickStart, str, int]]:
    """Yield the home, and the name and the VMID of its lost VM, whose photo is in a backup on a NAS."""
    servers, host = LOSSES[loss]
    lab, name = arena.lab, f"k3s-vm-{host}"
    arena.clear_faults()
    arena.clock.restart()
    arena.begin("self-founded", {"servers": servers})
    with pytest.MonkeyPatch.context() as patch, QuickStart(lab, arena.clock, arena.home, patch=patch) as home:
        send_requests_directly(patch)
        vmid = find_vmids(lab)[name]
        lab.shell(host, "pvesm add nfs nas --server nas --export /backups --content backup")
        if loss == "dead-drive":
            lab.shell(host, f"pvesm add dir ssd --path /mnt/ssd --content images --nodes {host}")
            lab.shell(host, "; ".join(f"qm disk move {vmid} {slot} ssd --delete 1" for slot in ("scsi0", "scsi20")))
        with_photo(lab, name)
        home.start_from(None)
        home.tick()
        lab.shell(name, "sync")
        lab.shell(host, f"vzdump {vmid} --storage nas")

        if loss == "dead-host":
            home.kill_host(host)
        elif loss == "dead-drive":
            lab.fault("drive-dies", node=host, storage="ssd")
        else:
            lab.shell(host, f"qm stop {vmid}; qm destroy {vmid}")
        arena.pass_time(360)
        yield home, name, vmid


def _describe_vms(lab: Lab) -> tuple[object, ...]:
    snapshot = lab.snapshot()
    vms = {vmid: (vm["node"], vm["status"], vm["config"].get("smbios1")) for vmid, vm in snapshot["vms"].items()}
    disks = {(place, one) for place, volumes in snapshot["volumes"].items() for one in volumes if "-disk-" in one}
    return vms, disks, sorted(world.voters(lab))


def _check_result(home: QuickStart, name: str, vmid: int) -> str:
    lab = home.lab
    twins = [vm for vm in lab.snapshot()["vms"].values() if vm["config"].get("name") == name]
    if len(twins) != 1 or name not in world.ready_members(lab) or not world.all_ready(lab):
        return f"{len(twins)} VMs are called {name}, and these nodes are Ready: {world.ready_members(lab)}."
    if world.k3s(lab)["diverged"]:
        return "The members of etcd have different data."
    if lab.shell(name, f"cat {PHOTO} || true") != "mine\n":
        return "The photo is not back."
    return check_schedule(home) or " ".join(crash_recovered_vm(home, {name: vmid}).list_problems(must_keep_vmids=True))
