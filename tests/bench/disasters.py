"""Restore or damage k3s servers, or kill the only host's boot disk, and then do only what homelab says.

The owner works on a laptop. The schedule runs on pve1, and finds each disaster first if it has survived.
"""

import argparse
import re
import sys

from crash import only_host
from crash.arena import Arena
from crash.disasters import list_disasters, recover


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", metavar="REGEX", help="select disasters by their printed name")
    parser.add_argument("--steps", action="store_true", help="list the steps that recover the only host")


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
    return exit_code
