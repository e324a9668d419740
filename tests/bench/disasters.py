"""Restore or damage k3s servers, and then do only what homelab's hints say.

The owner works on a laptop. The schedule runs on pve1, and finds each disaster first.
"""

import argparse
import re
import sys

from crash.arena import Arena
from crash.disasters import list_disasters, recover


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", metavar="REGEX", help="select disasters by their printed name")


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
    return exit_code
