"""The command line of `scripts/bench`.

Each benchmark is a module in this folder. It has a docstring for the help, `main`, and `add_arguments` if it takes any.
"""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from types import ModuleType

from bench import (
    agreement,
    alerts,
    disasters,
    killed_recovery,
    layouts,
    library,
    month,
    offsite,
    passing,
    recovery,
    repair,
    resize,
    rooms,
    runbook,
    sequences,
    speed,
    startup,
    store,
    together,
    unattended,
    volume,
    week,
    years,
)

BY_OPTION = {
    "--startup": startup,
    "--repair": repair,
    "--resize": resize,
    "--unattended": unattended,
    "--passing": passing,
    "--together": together,
    "--alerts": alerts,
    "--week": week,
    "--month": month,
    "--years": years,
    "--agreement": agreement,
    "--disasters": disasters,
    "--killed-recovery": killed_recovery,
    "--sequences": sequences,
    "--layouts": layouts,
    "--runbook": runbook,
    "--volume": volume,
    "--library": library,
    "--rooms": rooms,
    "--store": store,
    "--offsite": offsite,
}
"""The benchmarks that the first argument selects. `speed` takes no argument, and all others belong to `recovery`."""


def main(argv: Sequence[str]) -> int:
    """Run the benchmark that the arguments select, and return its exit code."""
    os.environ["TZ"] = "UTC"  # as in the tests, so that the nightly backups come at the same point everywhere
    time.tzset()
    match argv:
        case ["-h" | "--help", *_]:
            sys.stdout.write(_describe_all())
            return 0
        case []:
            return _run(speed, [])
        case [option, *rest] if option in BY_OPTION:
            return _run(BY_OPTION[option], rest, option)
        case _:
            return _run(recovery, argv)


def _run(benchmark: ModuleType, argv: Sequence[str], option: str = "") -> int:
    parser = _build_parser(benchmark, option, add_help=True)
    try:
        return benchmark.main(parser.parse_args(argv))
    except argparse.ArgumentError as error:
        parser.error(str(error))


def _describe_all() -> str:
    benchmarks = [("", speed), *BY_OPTION.items(), ("", recovery)]
    pages = [_build_parser(benchmark, option, add_help=False).format_help() for option, benchmark in benchmarks]
    return "\n\n".join(pages)


def _build_parser(benchmark: ModuleType, option: str, *, add_help: bool) -> argparse.ArgumentParser:
    command = f"scripts/bench {option}".strip()
    parser = argparse.ArgumentParser(command, description=benchmark.__doc__, add_help=add_help, allow_abbrev=False)
    if hasattr(benchmark, "add_arguments"):
        benchmark.add_arguments(parser)
    return parser
