"""Test recovery from crashes, faults and random sequences of events (worlds and lives), using all cores.

The lives 10 to 19, 30 to 39 and so on are in the quick start's home, where the schedule runs on pve1. The lives 40
to 49, 100 to 109 and so on are in a cluster that an earlier script made.
"""

from __future__ import annotations

import argparse
import gc
import multiprocessing
import os
import re
import sys
import time
import traceback
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, replace
from functools import cache, partial
from multiprocessing.queues import Queue
from queue import Empty
from typing import TypeVar

from crash import faults, matrix
from crash.arena import Arena
from crash.hazard_run import HazardRun
from crash.hazard_worlds import draw_hazard_world, has_hazards
from crash.lives.report import LifeOrder, try_life
from crash.lives.stage import Stage
from crash.processes import Ended, Endless
from crash.stories import STORIES, WIRES
from crash.world_run import WorldRun
from crash.worlds import WORLD_SPEC, draw_world
from pvelab.lab import LabBroken
from support.cores import stay_on_core
from support.quiet_ssh import leave_empty_packets_unsent, leave_packets_unlogged

WORLDS = 2000
SHRINKING_PLAYS = 30
POLL_INTERVAL_S = 5.0
PARTS = 13
"""Each story is split into this many parts, so that no core is left with a long job at the end.

The first parts of all stories come first, so a run that is cut short has tried some of everything.
"""
FAULT_STORIES = (
    ("no-bus", "auto"),
    ("no-kvm", "ssh"),
    ("led-elsewhere", "auto"),
    ("stuck", "auto"),
    ("stuck", "ssh"),
    ("stuck-one-disk", "auto"),
    ("fresh", "auto"),
)
Case = TypeVar("Case")


@dataclass(frozen=True, slots=True)
class Job:
    """Something for one core. `kind` is crash, fault, world or life; `part` of a story, or a random seed."""

    kind: str
    story: str = ""
    via: str = ""
    part: int = 0
    only: re.Pattern[str] | None = None
    """Selects crash points and faults by their printed name."""
    shrinking_plays: int = 0

    def share_of(self, cases: Iterable[Case]) -> list[Case]:
        """Return this part of the cases. Only the name decides, because the requests vary slightly between runs."""
        return [case for case in cases if zlib.crc32(str(case).encode()) % PARTS == self.part]

    def name_of(self, case: object) -> str:
        return f"{self.story} {self.via} {case}"

    def selects(self, case: object) -> bool:
        return self.only is None or bool(self.only.search(self.name_of(case)))


@dataclass(frozen=True, slots=True)
class Result:
    """The problems found in one crash, fault, world or life. A result without a name marks the end of a job."""

    kind: str
    name: str = ""
    problems: tuple[str, ...] = ()
    took_s: float = 0.0
    events: Counter[str] = field(default_factory=Counter)


def main(arguments: argparse.Namespace) -> int:
    """Run the selected checks, and return 0 if none failed."""
    _complete(arguments)
    if arguments.world is not None:
        return _replay(arguments.world)
    if arguments.life is not None:
        return _replay_life(LifeOrder(arguments.life, arguments.keep, arguments.shrink or 0))
    began_s = time.monotonic()
    stories = [
        *(_crash_jobs(arguments.stories) if arguments.crash_matrix else ()),
        *(_fault_jobs(arguments.stories) if arguments.fault_matrix else ()),
    ]
    worlds = [Job("world", part=arguments.seed + offset) for offset in range(arguments.worlds)]
    plays = SHRINKING_PLAYS if arguments.shrink is None else arguments.shrink
    lives = [Job("life", part=arguments.seed + offset, shrinking_plays=plays) for offset in range(arguments.lives)]
    parts = sorted({number - 1 for number in arguments.parts}) if arguments.parts else range(PARTS)
    jobs = [*(replace(job, part=part, only=arguments.only) for part in parts for job in stories), *worlds, *lives]
    _say(f"seed {arguments.seed}, {arguments.cores} processes")
    if not jobs:
        raise argparse.ArgumentError(None, "--fault-matrix does not support any of these scenarios")
    found: Counter[str] = Counter()
    events: Counter[str] = Counter()
    for result in _run_jobs(jobs, arguments.cores):
        found[result.kind] += 1
        found["failures"] += bool(result.problems)
        events += result.events
        _report(result)
    for event in sorted(events, key=str.lower):
        _say(f"{events[event]:6}  {event}")
    counts = f"crash points {found['crash']}, faults {found['fault']}, worlds {found['world']}, lives {found['life']}"
    _say(f"{counts}, failures: {found['failures']}, {(time.monotonic() - began_s) / 60:.0f} min")
    return int(found["failures"] > 0)


def _replay(number: int) -> int:
    """Run one world, and print each command with its output."""

    def show(arguments: tuple[str, ...], ended: Ended) -> None:
        _say(f"$ homelab {' '.join(arguments)}\n{ended.text}[exit {ended.exit_code}]\n")

    leave_packets_unlogged()
    with Arena(WORLD_SPEC) as arena:
        arena.on_run = show
        result = _run_world(arena, number)
    _report(result)
    return int(bool(result.problems))


def _replay_life(order: LifeOrder) -> int:
    """Play one life, and print each step and command with its output."""
    leave_empty_packets_unsent()
    leave_packets_unlogged()
    with Stage() as stage:
        result = _run_life(stage, order)
        _say("\n".join(stage.transcript))
    _report(result)
    return int(bool(result.problems))


def _report(result: Result) -> None:
    _say(f"{'FAILED' if result.problems else 'ok':<6} {result.took_s:5.1f} s  {result.name}")
    for problem in result.problems:
        _say(f"           {problem}")


def _say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--crash-matrix", action="store_true", help="kill a run at every write, and run random worlds")
    parser.add_argument("--fault-matrix", action="store_true", help="inject every fault into every kind of request")
    parser.add_argument(
        "--worlds",
        type=int,
        metavar="N",
        help=f"the number of random worlds (default: {WORLDS} with the whole --crash-matrix, otherwise 0)",
    )
    parser.add_argument(
        "--story",
        dest="stories",
        action="append",
        choices=STORIES,
        metavar="NAME",
        help="run only this scenario; can be repeated: %(choices)s",
    )
    parser.add_argument(
        "--only", type=_regex, metavar="REGEX", help="run only the crash points and faults whose printed name matches"
    )
    parser.add_argument(
        "--part",
        dest="parts",
        action="append",
        type=int,
        choices=range(1, PARTS + 1),
        metavar="N",
        help=f"run only this part of each scenario, from 1 to {PARTS}; can be repeated",
    )
    parser.add_argument("--lives", type=int, default=0, metavar="N", help="the number of random lives")
    parser.add_argument("--seed", type=int, default=1, metavar="N", help="the number of the first world or life")
    parser.add_argument("--world", type=int, metavar="N", help="replay one random world with homelab's output")
    parser.add_argument("--life", type=int, metavar="SEED", help="replay one random life with homelab's output")
    parser.add_argument("--keep", type=_numbers, metavar="N,N", help="with --life, play only these steps")
    parser.add_argument(
        "--shrink",
        type=int,
        metavar="PLAYS",
        help=f"spend this many plays on shortening a life that fails (default: {SHRINKING_PLAYS}, or 0 with --life)",
    )
    parser.add_argument("--cores", type=int, default=os.cpu_count() or 1, metavar="N", help="the number of processes")


def _regex(text: str) -> re.Pattern[str]:
    try:
        return re.compile(text)
    except re.error as error:
        raise argparse.ArgumentTypeError(f"invalid regular expression: {error}") from error


def _numbers(text: str) -> frozenset[int]:
    if not re.fullmatch(r"\d+(,\d+)*", text):
        raise argparse.ArgumentTypeError("give the numbers of the steps with commas, such as 3,4,9")
    return frozenset(map(int, text.split(",")))


def _complete(arguments: argparse.Namespace) -> None:
    """Fill in the default number of worlds, and reject options that do not fit together."""
    if arguments.worlds is None:
        is_partial = arguments.stories or arguments.only or arguments.parts
        arguments.worlds = WORLDS if arguments.crash_matrix and not is_partial else 0
    has_jobs = arguments.crash_matrix or arguments.fault_matrix or arguments.worlds > 0 or arguments.lives > 0
    if not has_jobs and arguments.world is None and arguments.life is None:
        raise argparse.ArgumentError(None, "specify --crash-matrix, --fault-matrix, --worlds N or --lives N")
    if arguments.keep and arguments.life is None:
        raise argparse.ArgumentError(None, "--keep needs --life SEED")


def _crash_jobs(chosen: Sequence[str] | None) -> list[Job]:
    return [Job("crash", name, via) for name in chosen or STORIES for via in WIRES]


def _fault_jobs(chosen: Sequence[str] | None) -> list[Job]:
    return [Job("fault", story, via) for story, via in FAULT_STORIES if story in (chosen or STORIES)]


# --- on all cores ----------------------------------------------------------------------------------------------------


def _run_jobs(jobs: Sequence[Job], cores: int) -> Iterator[Result]:
    context = multiprocessing.get_context("spawn")
    todo: Queue[Job | None] = context.Queue()
    done: Queue[Result] = context.Queue()
    for job in (*jobs, *[None] * cores):
        todo.put(job)
    workers = [context.Process(target=_work, args=(todo, done, core)) for core in range(cores)]
    for worker in workers:
        worker.start()
    left = len(jobs)
    while left and any(worker.is_alive() for worker in workers):
        try:
            result = done.get(timeout=POLL_INTERVAL_S)
        except Empty:
            continue
        if result.name:
            yield result
        else:
            left -= 1
    if left:
        yield Result("job", "a worker exited before finishing its jobs", ("see its output above",))
    for worker in workers:
        worker.join()
        if worker.exitcode and not left:
            yield Result("job", "a worker failed while exiting", ("see its output above",))


def _work(todo: Queue[Job | None], done: Queue[Result], core: int) -> None:
    """One core: an emulator each for stories, worlds and lives, which is started when it is first needed."""
    stay_on_core(core)
    gc.freeze()
    gc.set_threshold(20_000)  # most objects are freed by reference counting before then
    leave_empty_packets_unsent()
    leave_packets_unlogged()
    with ExitStack() as arenas:
        stories = cache(lambda: _Stories(arenas.enter_context(Arena())))
        wide = cache(lambda: arenas.enter_context(Arena(WORLD_SPEC)))
        stage = cache(lambda: arenas.enter_context(Stage()))
        while job := todo.get():
            try:
                if job.kind == "world":
                    done.put(_run_world(wide(), job.part))
                elif job.kind == "life":
                    done.put(_run_life(stage(), LifeOrder(job.part, shrinking_plays=job.shrinking_plays)))
                else:
                    for result in stories().results(job):
                        done.put(result)
            except Exception as failure:  # noqa: BLE001
                done.put(Result(job.kind, str(job), _problems_of(failure)))
            done.put(Result(job.kind))


def _problems_of(failure: Exception) -> tuple[str, ...]:
    """Describe a failure of the harness itself, with its location."""
    frames = traceback.extract_tb(failure.__traceback__)[-3:]
    return (f"{type(failure).__name__}: {failure}", *(f"{frame.filename}:{frame.lineno}" for frame in frames))


class _Stories:
    """Runs each scenario once undisturbed, and then with crashes or faults."""

    def __init__(self, arena: Arena) -> None:
        arena.tool.polls_sparsely = True
        self._arena = arena
        self._without_crash = cache(lambda story, via: matrix.without_crash(arena, STORIES[story], via))
        self._without_fault = cache(lambda story, via: faults.without_fault(arena, STORIES[story], via))

    def results(self, job: Job) -> Iterator[Result]:
        """Produce the results for one part of a scenario."""
        if job.kind == "crash":
            reference = self._without_crash(job.story, job.via)
            points = [point for point in reference.points if matrix.is_worth_trying(point, job.via)]
            work = {point: partial(matrix.crash, self._arena, reference, point) for point in points}
        else:
            unbroken = self._without_fault(job.story, job.via)
            work = {fault: partial(faults.with_fault, self._arena, unbroken, fault) for fault in unbroken.faults}
        for case in filter(job.selects, job.share_of(work)):
            yield _timed(job.kind, job.name_of(case), work[case])


def _timed(kind: str, name: str, work: Callable[[], Sequence[str]]) -> Result:
    began_s = time.monotonic()
    try:
        problems = tuple(work())
    except (AssertionError, LabBroken, Endless) as failure:
        problems = (f"{type(failure).__name__}: {failure}",)
    except Exception as failure:  # noqa: BLE001
        problems = _problems_of(failure)
    return Result(kind, name, problems, time.monotonic() - began_s)


def _run_world(arena: Arena, number: int) -> Result:
    world = HazardRun(arena, draw_hazard_world(number)) if has_hazards(number) else WorldRun(arena, draw_world(number))
    result = replace(_timed("world", f"world {number}", world.problems), events=world.events)
    if not result.problems:
        return result
    replay = f"To replay it, run: scripts/bench --world {number}"
    return replace(result, problems=(str(world.setting), *result.problems, replay))


def _run_life(stage: Stage, order: LifeOrder) -> Result:
    result = _timed("life", f"life {order.seed}", partial(try_life, stage, order))
    return replace(result, events=stage.events)
