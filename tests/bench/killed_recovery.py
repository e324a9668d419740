"""Kill `homelab recover` before and after each of its steps, and inside the long ones.

A host dies, a drive dies or a VM is deleted. After each kill, the schedule runs for 40 minutes, and must not create,
start or delete a VM or a disk. A second `recover` then has to bring the app's file back under the same VMID, and the
schedule has to repair a crash.
"""

import argparse
import re
import sys

from bench.common.overhead import without_overhead
from crash.arena import Arena
from crash.killed_recovery import LOSSES, list_points, play


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--loss", choices=LOSSES, help="recover only from this loss")
    parser.add_argument("--only", default="", metavar="REGEX", help="select kill points by their printed name")


@without_overhead()
def main(arguments: argparse.Namespace) -> int:
    """Try each point, and return 1 if one goes wrong."""
    results = []
    with Arena() as arena:
        for loss in [arguments.loss] if arguments.loss else LOSSES:
            for point, step in list_points(arena, loss).items():
                name = f"{loss} {point} ({step})"
                if not re.search(arguments.only, name):
                    continue
                wrong = play(arena, loss, point)
                results.append(wrong)
                sys.stdout.write(f"FAILED  {name}\n{wrong}\n" if wrong else f"ok      {name}\n")
                sys.stdout.flush()
    sys.stdout.write(f"{results.count('')} of {len(results)} kill points are ok.\n")
    return int(any(results))
