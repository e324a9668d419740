"""Join and adopt clusters that other tools built, and try each command on a server and an agent.

A row is called TOOL-SERVERS-VM, where the VMs are clones of a cloud image or come from Ubuntu's installer. `plain`
clones have no guest agent. A step is `ok` if it works at once, and `cure` if it works after pasting what its first
message prints. Every VM must then have its old address, flags and data, and one k3s. `idle` counts the requests of a
scheduled run on a host, which must not use SSH.
"""

import argparse
import re
import sys
from collections.abc import Iterable

from bench.common.household import open_home
from crash.layouts import ROWS, STEPS, STORIES, Owner, Row


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", metavar="REGEX", help="select rows by their printed name")
    parser.add_argument("--step", choices=STEPS, help="play only this step, and those that lead to it")
    parser.add_argument("--output", action="store_true", help="print each command with its output")


def main(arguments: argparse.Namespace) -> int:
    """Print the table, and return 1 if a step has failed."""
    rows = [row for row in ROWS if re.search(arguments.only, str(row))]
    if not rows:
        raise argparse.ArgumentError(None, f"--only matches none of: {', '.join(map(str, ROWS))}")

    _print_row("", STEPS)
    results = [_play(row, arguments) for row in rows]
    return 0 if all(results) else 1


def _select_stories(step: str | None) -> Iterable[tuple[str, ...]]:
    if step is None:
        return STORIES
    story = next(story for story in STORIES if step in story)
    return [story[: story.index(step) + 1]]


def _play(row: Row, arguments: argparse.Namespace) -> bool:
    """Print one row with its problems, and return whether all its steps have worked."""
    cells = []
    for story in _select_stories(arguments.step):
        with open_home(row.servers + 1, is_exact=False) as home:
            owner = Owner(home, row)
            cells += owner.play(story)
        if arguments.output:
            sys.stdout.writelines(f"{entry}\n" for entry in owner.transcript)

    verdicts = {cell.step: cell.verdict for cell in cells}
    _print_row(str(row), (verdicts.get(step, "-") for step in STEPS))
    failed = [cell for cell in cells if cell.verdict == "FAILED"]
    sys.stdout.writelines(f"{cell.step}: {cell.problem}\n" for cell in failed)
    return not failed


def _print_row(name: str, texts: Iterable[str]) -> None:
    line = f"{name:<24}" + "".join(f"{text:<10}" for text in texts)
    sys.stdout.write(f"{line.rstrip()}\n")
    sys.stdout.flush()
