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
unless the home's only drive has died.
"""

import argparse
import re
import sys

from crash import default_homes, losses, only_host
from crash.arena import Arena
from crash.disasters import list_disasters, recover
from crash.loss_rows import ROWS, Row


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", metavar="REGEX", help="select disasters by their printed name")
    parser.add_argument("--steps", action="store_true", help="list the steps that recover a loss or the only host")
    parser.add_argument("--output", action="store_true", help="print homelab's output for each loss")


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
        result = losses.play(row)
        exit_code |= bool(result.problems)
        _report_loss(row, result, arguments)

    for default in (one for one in default_homes.ROWS if re.search(only, f"default-{one}")):
        outcome = default_homes.play(default)
        exit_code |= bool(outcome.problems)
        _report_default(default, outcome, arguments)
    return exit_code


def _report_loss(row: Row, result: losses.Result, arguments: argparse.Namespace) -> None:
    summary = f"{result.verdict} ({row.way}), in {len(result.steps)} steps, file: {result.file}, claim: {result.claim}"
    lines = [f"{'FAILED' if result.problems else 'ok':<7} loss-{row}: {summary}", *result.problems]
    if result.aftermath:
        lines.append(f"        afterwards: {result.aftermath}")
    _write_lines(lines, result, arguments)


def _report_default(row: default_homes.Row, result: default_homes.Result, arguments: argparse.Namespace) -> None:
    file = "lost" if result.age_s is None else f"{result.age_s / 3600:.0f} h old, from {result.source}"
    summary = f"in {len(result.steps)} steps, file: {file}"
    lines = [f"{'FAILED' if result.problems else 'ok':<7} default-{row}: {summary}", *result.problems]
    _write_lines(lines, result, arguments)


def _write_lines(lines: list[str], result: losses.Result | default_homes.Result, arguments: argparse.Namespace) -> None:
    if arguments.steps:
        lines += [f"          {step}" for step in result.steps]
    if arguments.output:
        lines += result.transcript
    sys.stdout.writelines(f"{line}\n" for line in lines)
    sys.stdout.flush()
