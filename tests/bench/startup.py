"""Compare the CPU time of an idle run and of a question to `homelab help` with that of an earlier commit.

Both versions run in turn, as whole processes with this Python and its libraries.
"""

import argparse
import resource
import subprocess
import sys
import tempfile
from pathlib import Path

from bench.speed import User, home, ratio

PROJECT = Path(__file__).parents[2]
TIMES = 15
COMMANDS = {"an idle run": ("--env", ".env"), "help QUESTION": ("help", "how do I get a file back")}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("commit", help="the commit to compare with")


def main(arguments: argparse.Namespace) -> int:
    """Print the median ratio for each command."""
    with tempfile.TemporaryDirectory() as earlier, home("healthy") as user:
        tree = subprocess.check_output(["git", "-C", PROJECT, "archive", arguments.commit])
        subprocess.run(["tar", "-x", "-C", earlier], input=tree, check=True)
        sources = (PROJECT / "src", Path(earlier) / "src")
        subprocess.run([sys.executable, "-m", "compileall", "-q", *sources], check=True)

        for title, words in COMMANDS.items():
            pairs = [tuple(measure_cpu_s(user, source, words) for source in sources) for _ in range(TIMES)]
            sys.stdout.write(f"{ratio(pairs):.2f} times the CPU time of {arguments.commit}: {title}\n")
    return 0


def measure_cpu_s(user: User, source: Path, words: tuple[str, ...]) -> float:
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    user.python("-m", "homelab.main", *words, PYTHONPATH=str(source))
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
