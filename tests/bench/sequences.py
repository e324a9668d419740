"""Use one feature after another in a home with 60 GiB of photos: moves, recoveries, new hosts and new laptops.

After each event, the cluster must be healthy, and the newest archive must give back the app's file. A host's death must
be survived whenever `status` says so. Without options, this plays every ordered pair of events that begins with a move,
a recovery or a new laptop.
"""

import argparse
import sys
from itertools import product

from crash import sequences


def add_arguments(parser: argparse.ArgumentParser) -> None:
    lives = parser.add_mutually_exclusive_group()
    lives.add_argument("--random", type=int, metavar="N", help="play N random lives of three to five events")
    lives.add_argument("--events", nargs="+", choices=sequences.EVENTS, help="play one life, with homelab's output")
    parser.add_argument("--seed", type=int, default=0, help="the number of the first life (default: 0)")


def main(arguments: argparse.Namespace) -> int:
    """Print a line for each life, and return 1 if one has failed."""
    first = arguments.seed
    if arguments.events:
        lives = {first: arguments.events}
    elif arguments.random:
        lives = {seed: sequences.draw(seed) for seed in range(first, first + arguments.random)}
    else:
        pairs = enumerate(product(sequences.FIRST_EVENTS, sequences.EVENTS))
        lives = {seed: list(pair) for seed, pair in pairs if seed >= first}

    failed_count = 0
    for seed, events in lives.items():
        wrong, transcript = sequences.play(events, seed)
        shown = transcript if arguments.events else transcript[-1:] if wrong else []
        sys.stdout.write("\n".join([*shown, f"--seed {seed} --events {' '.join(events)}: {wrong or 'ok'}", ""]))
        sys.stdout.flush()
        failed_count += bool(wrong)
    sys.stdout.write(f"{failed_count} of {len(lives)} lives have failed\n")
    return int(failed_count > 0)
