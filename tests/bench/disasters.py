"""Restore or damage k3s servers, lose machines or drives, or kill the only host's boot disk, and do what homelab says.

The owner works on a laptop. The schedule runs on a host, and finds each disaster first if it has survived.
A loss is called loss-WHAT+COPIES. It is RIGHT if `status`, `plan`, a run and the alert all offer the way to the newest
data, SAFE if `status` does and the others lead there, and otherwise WRONG. A step is a command or a line of `.env`.
The owner runs `homelab recover`, except in a few rows, which paste the steps of its --dry-run.

The hosts of a loss differ in size. After a dead host, the owner runs homelab again, the other hosts reboot, and the
schedule runs for an hour. The cluster has to return, the second half hour has to be silent, and each host has to keep
its reserve of memory, unless `recover` said before the first step that it cannot.

After a dead drive, the VM has to keep its VMID and have a data disk. The drive then comes back if it was only inactive,
and the VM crashes. The schedule has to repair it, and no disk may have been deleted.

In the rows called default-HOME-LOSS-HOST, the owner has set up nothing beyond the quick start. The loss comes at 18:00.
Each row says whether the app's file comes back, and how old it was then. It has to come back, and be at most a day old,
unless the home's only drive has died. In the homes called library-90, the lost VM has 90 GiB of photos.

In every loss and default row, a plain run comes first, and must not put an empty VM in the place of one that has a
copy. No pool may have run full by the end.

A loss or a default row also says how many steps were typed, whether the VMID was kept, and whether the schedule then
repairs a crash. Its ratio compares the time until the last VM is Ready with the unavoidable time: the longest restore
or import of a disk, one boot and one start of k3s. Time is simulated as for --repair.
"""

import argparse
import re
import sys

from bench.common.overhead import without_overhead
from bench.common.stopwatch import Stopwatch
from crash import default_homes, losses, only_host
from crash.arena import Arena
from crash.disasters import list_disasters, recover
from crash.loss_rows import ROWS


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", metavar="REGEX", help="select disasters by their printed name")
    parser.add_argument("--steps", action="store_true", help="list the steps that recover a loss or the only host")
    parser.add_argument("--interval", type=int, default=2, metavar="MINUTES", help="between the runs after a dead host")
    parser.add_argument("--timeline", action="store_true", help="print every request of `recover` with its time")
    parser.add_argument("--output", action="store_true", help="print homelab's output for each loss")


@without_overhead()
def main(arguments: argparse.Namespace) -> int:
    """Try all disasters, and return 1 if the hints do not lead out of one."""
    only = arguments.only
    exit_code = 0
    with Arena() as arena:
        for disaster in (one for one in list_disasters() if re.search(only, str(one))):
            wrong = recover(arena, disaster)
            exit_code |= bool(wrong)
            sys.stdout.write(f"FAILED  {disaster}\n{wrong}\n" if wrong else f"ok      {disaster}\n")
            sys.stdout.flush()

    with Arena(only_host.SPEC) as arena:
        for day in (one for one in only_host.DAYS if re.search(only, f"only-host-{one}")):
            steps, wrong = only_host.recover(arena, day)
            exit_code |= bool(wrong)
            name = f"only-host-{day}, in {len(steps)} steps"
            sys.stdout.write(f"FAILED  {name}\n{wrong}\n" if wrong else f"ok      {name}\n")
            sys.stdout.writelines(f"          {step}\n" for step in steps if arguments.steps)

    for row in (one for one in ROWS if re.search(only, f"loss-{one}")):
        stopwatch = Stopwatch(arguments.timeline)
        result = losses.play(row, arguments.interval, stopwatch)
        summary = f"loss-{row}: {result.verdict} ({row.way}), file: {result.file}, claim: {result.claim}"
        notes = [f"offered: {result.offers}"] if result.verdict != "RIGHT" else []
        notes += [f"afterwards: {result.aftermath}"] if result.aftermath else []
        exit_code |= _report(summary, notes, result, stopwatch, arguments)

    for default in (one for one in default_homes.ROWS if re.search(only, f"default-{one}")):
        stopwatch = Stopwatch(arguments.timeline)
        outcome = default_homes.play(default, stopwatch)
        file = "lost" if outcome.age_s is None else f"{outcome.age_s / 3600:.0f} h old, from {outcome.source}"
        exit_code |= _report(f"default-{default}: file: {file}", [], outcome, stopwatch, arguments)
    return exit_code


def _report(
    summary: str,
    notes: list[str],
    result: losses.Result | default_homes.Result,
    stopwatch: Stopwatch,
    arguments: argparse.Namespace,
) -> int:
    """Print one row, and return 1 if it has failed."""
    cells = [summary, f"typed: {len(result.steps)}"]
    if ending := result.ending:
        cells.append(f"VMID: {'kept' if ending.has_kept_vmids else f'{ending.old_vmids} to {ending.new_vmids}'}")
        cells.append(f"crash: {'repaired' if ending.is_crash_repaired else 'not repaired'}")
    if times := stopwatch.times:
        cells.append(f"ratio: {times.ratio:.2f} ({times.ready_s:.0f} s / {times.unavoidable_s:.0f} s)")
        cells.append(f"finished: {times.finished_s:.0f} s")

    state = "FAILED" if result.problems else "ok"
    lines = [f"{state:<7} {'; '.join(cells)}", *(f"        {note}" for note in notes), *result.problems]
    if arguments.steps:
        lines += [f"          {step}" for step in result.steps]
    if arguments.timeline:
        lines += [f"{at:7.2f}  {what}" for at, what in stopwatch.timeline]
    if arguments.output:
        lines += result.transcript
    sys.stdout.writelines(f"{line}\n" for line in lines)
    sys.stdout.flush()
    return int(state != "ok")
