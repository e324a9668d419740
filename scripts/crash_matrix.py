"""Test recovery from crashes, faults and random sequences of events (worlds), using all cores."""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import os
import sys
import time
import traceback
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cache, partial
from multiprocessing.queues import Queue
from queue import Empty

from hypothesis import HealthCheck, Phase, given, seed, settings

from crash import faults, matrix
from crash.arena import Arena
from crash.processes import Endless
from crash.stories import STORIES, WIRES
from crash.world_run import WorldRun
from crash.worlds import WORLD_SPEC, Setting, settings_of_worlds
from pvelab.lab import LabBroken
from support.cores import stay_on_core
from support.quiet_ssh import leave_packets_unlogged

WORLDS = 2000
WORLDS_AT_ONCE = 50
LOOK_EVERY_S = 5.0
PARTS = 13
"""In so many parts is a story done, so that no core is left with a long one at the end.

The first parts of all stories come first: a run that is cut short has tried some of everything. It is a prime, since
points and faults repeat every two or three, and every part is to have some of each.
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


@dataclass(frozen=True, slots=True)
class Job:
    """Something for one core. `kind` is crash, fault or world; `part` of a story or of the worlds."""

    kind: str
    story: str = ""
    via: str = ""
    part: int = 0
    count: int = 0


@dataclass(frozen=True, slots=True)
class Result:
    """How one point or world came out; no problems are good. A job that is over has no name."""

    kind: str
    name: str = ""
    problems: tuple[str, ...] = ()
    took_s: float = 0.0


def main(argv: Sequence[str] | None = None) -> int:
    """Do what is asked for; 0 if nothing failed."""
    arguments = _arguments(argv)
    began_s = time.monotonic()
    stories = [
        *(_crash_jobs(arguments.stories) if arguments.crash_matrix else ()),
        *(_fault_jobs(arguments.stories) if arguments.fault_matrix else ()),
    ]
    jobs = [*(replace(job, part=part) for part in range(PARTS) for job in stories), *_world_jobs(arguments.worlds)]
    _say(f"seed {arguments.seed}, {arguments.cores} processes")
    if not jobs:
        _parser().error("--fault-matrix does not support any of these scenarios")
    found: Counter[str] = Counter()
    for result in _carried_out(jobs, arguments.cores, arguments.seed):
        found[result.kind] += 1
        found["failures"] += bool(result.problems)
        _say(f"{'FAILED' if result.problems else 'ok':<6} {result.took_s:5.1f} s  {result.name}")
        for problem in result.problems:
            _say(f"           {problem}")
    counts = f"crash points {found['crash']}, faults {found['fault']}, worlds {found['world']}"
    _say(f"{counts}, failures: {found['failures']}, {(time.monotonic() - began_s) / 60:.0f} min")
    return int(found["failures"] > 0)


def _say(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="scripts/bench", description=__doc__, allow_abbrev=False)
    parser.epilog = "Without options, measure the speed of runs. --repair or --resize, given first, measures those."
    parser.add_argument("--crash-matrix", action="store_true", help="kill a run at every write, and run random worlds")
    parser.add_argument("--fault-matrix", action="store_true", help="inject every fault into every kind of request")
    parser.add_argument(
        "--worlds",
        type=int,
        metavar="N",
        help=f"the number of random worlds (default: {WORLDS} with --crash-matrix, otherwise 0)",
    )
    parser.add_argument(
        "--story", dest="stories", action="append", choices=STORIES, help="run only this scenario; can be repeated"
    )
    parser.add_argument("--seed", type=int, default=1, metavar="N", help="the seed for the random worlds")
    parser.add_argument("--cores", type=int, default=os.cpu_count() or 1, metavar="N", help="the number of processes")
    return parser


def _arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = _parser()
    arguments = parser.parse_args(argv)
    if arguments.worlds is None:
        arguments.worlds = WORLDS if arguments.crash_matrix and not arguments.stories else 0
    if not (arguments.crash_matrix or arguments.fault_matrix or arguments.worlds > 0):
        parser.error("specify --crash-matrix, --fault-matrix or --worlds N")
    return arguments


def _crash_jobs(chosen: Sequence[str] | None) -> list[Job]:
    return [Job("crash", name, via) for name in chosen or STORIES for via in WIRES]


def _world_jobs(worlds: int) -> list[Job]:
    starts = range(0, worlds, WORLDS_AT_ONCE)
    return [Job("world", part=start, count=min(WORLDS_AT_ONCE, worlds - start)) for start in starts]


def _fault_jobs(chosen: Sequence[str] | None) -> list[Job]:
    return [Job("fault", story, via) for story, via in FAULT_STORIES if story in (chosen or STORIES)]


# --- on all cores ----------------------------------------------------------------------------------------------------


def _carried_out(jobs: Sequence[Job], cores: int, base_seed: int) -> Iterator[Result]:
    context = multiprocessing.get_context("spawn")
    todo: Queue[Job | None] = context.Queue()
    done: Queue[Result] = context.Queue()
    for job in (*jobs, *[None] * cores):
        todo.put(job)
    workers = [context.Process(target=_work, args=(todo, done, base_seed, core)) for core in range(cores)]
    for worker in workers:
        worker.start()
    left = len(jobs)
    while left and any(worker.is_alive() for worker in workers):
        try:
            result = done.get(timeout=LOOK_EVERY_S)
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


def _work(todo: Queue[Job | None], done: Queue[Result], base_seed: int, core: int) -> None:
    """One core: an arena for stories and one for worlds."""
    stay_on_core(core)
    leave_packets_unlogged()
    with Arena() as arena, Arena(WORLD_SPEC) as wide:
        stories = _Stories(arena)
        while job := todo.get():
            try:
                if job.kind == "world":
                    _live(wide, base_seed * 1_000_003 + job.part, job.count, done.put)
                else:
                    for result in stories.results(job):
                        done.put(result)
            except Exception as failure:  # noqa: BLE001
                done.put(Result(job.kind, str(job), _problems_of(failure)))
            done.put(Result(job.kind))


def _problems_of(failure: Exception) -> tuple[str, ...]:
    """What failed here itself, and where."""
    frames = traceback.extract_tb(failure.__traceback__)[-3:]
    return (f"{type(failure).__name__}: {failure}", *(f"{frame.filename}:{frame.lineno}" for frame in frames))


class _Stories:
    """Runs each story once without a crash or fault, then with them."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._without_crash = cache(lambda story, via: matrix.without_crash(arena, STORIES[story], via))
        self._without_fault = cache(lambda story, via: faults.without_fault(arena, STORIES[story], via))

    def results(self, job: Job) -> Iterator[Result]:
        """Those of one part of a story."""
        if job.kind == "crash":
            reference = self._without_crash(job.story, job.via)
            points = [point for point in reference.points if matrix.is_worth_trying(point, job.via)]
            work = {point: partial(matrix.crash, self._arena, reference, point) for point in points}
        else:
            unbroken = self._without_fault(job.story, job.via)
            work = {fault: partial(faults.with_fault, self._arena, unbroken, fault) for fault in unbroken.faults}
        for what in list(work)[job.part :: PARTS]:
            yield _timed(job.kind, f"{job.story} {job.via} {what}", work[what])


def _timed(kind: str, name: str, work: Callable[[], Sequence[str]]) -> Result:
    began_s = time.monotonic()
    try:
        problems = tuple(work())
    except (AssertionError, LabBroken, Endless) as failure:
        problems = (f"{type(failure).__name__}: {failure}",)
    except Exception as failure:  # noqa: BLE001
        problems = _problems_of(failure)
    return Result(kind, name, problems, time.monotonic() - began_s)


def _live(arena: Arena, number: int, count: int, report: Callable[[Result], None]) -> None:
    """So many random worlds, each reported when it is over."""
    places = itertools.count()

    @seed(number)
    @settings(
        max_examples=count,
        deadline=None,
        phases=(Phase.generate,),
        suppress_health_check=list(HealthCheck),
        database=None,
    )
    @given(settings_of_worlds())
    def live(setting: Setting) -> None:
        result = _timed("world", f"world {number}.{next(places)}", lambda: WorldRun(arena, setting).problems())
        report(replace(result, problems=(str(setting), *result.problems)) if result.problems else result)

    live()


if __name__ == "__main__":
    sys.exit(main())
