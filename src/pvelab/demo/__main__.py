"""`python -m pvelab.demo`, also `homelab demo` and scripts/demo: run one scenario and check its result."""

from __future__ import annotations

import argparse
import shlex
import signal
import sys
import tempfile
import time
import warnings
from collections.abc import Sequence
from pathlib import Path
from types import FrameType

from pvelab.demo.scenarios import SCENARIOS, Scenario
from pvelab.demo.stage import DIM, CheckFailed, Stage, show
from pvelab.workstation.invocation import IS_CLONE, NEEDS_LINUX, PROJECT, is_on_linux

CHECK_FAILED = 1
CANNOT_BEGIN = 2
INTERRUPTED = 130


def main(argv: Sequence[str] | None = None) -> int:
    """Run the scenario named on the command line, and return the exit code."""
    arguments = _parse(argv)
    if arguments.list:
        width = max(map(len, SCENARIOS))
        show("\n".join(f"{scenario.name:<{width}}  {scenario.description}" for scenario in SCENARIOS.values()))
        return 0
    if not is_on_linux():
        sys.stderr.write(f"{NEEDS_LINUX}\n")
        return CANNOT_BEGIN
    try:
        return _play(SCENARIOS[arguments.name], arguments.via)
    except KeyboardInterrupt:
        return INTERRUPTED


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """Parse the arguments. A wrapper passes `--typed-as` so that the help shows the command that the user typed."""
    starter = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    starter.add_argument("--typed-as", default="python -m pvelab.demo")
    started, words = starter.parse_known_args(argv)
    parser = argparse.ArgumentParser(
        prog=started.typed_as,
        description=(
            "Run a demo scenario against an emulated Proxmox VE cluster, and show each command with its output."
        ),
        epilog="The exit code is 0 if the scenario ended as expected, even if it shows failing commands, and 1 if not. "
        "It is 2 for a usage error, a missing library or a system other than Linux, and 130 after an interruption.",
    )
    parser.add_argument(
        "name",
        nargs="?",
        default="begin",
        choices=SCENARIOS,
        metavar="NAME",
        help="the scenario to run (default: begin)",
    )
    parser.add_argument("--via", choices=("api", "ssh"), help="how to connect to Proxmox (default: automatic)")
    parser.add_argument("--list", action="store_true", help="list the scenarios")
    return parser.parse_args(words)


def _play(scenario: Scenario, via: str | None) -> int:
    try:
        from pvelab.lab import PACE_DEMO, Lab
    except ModuleNotFoundError as missing:
        if (missing.name or "").startswith("pvelab") or not IS_CLONE:
            raise
        demo = shlex.join([str(PROJECT / "scripts" / "demo"), scenario.name])
        sys.stderr.write(
            f"error: a library from poetry.lock is not installed: {missing}\n  To install it and start the demo, "
            f"run:\n    {demo}\n"
        )
        return CANNOT_BEGIN
    began = time.monotonic()
    show(f"{scenario.name}: {scenario.description}")
    with (
        tempfile.TemporaryDirectory(prefix="homelab-demo-") as folder,
        Lab(folder=Path(folder) / "lab", pace=PACE_DEMO) as lab,
    ):
        stage = Stage(lab=lab, folder=Path(folder), via=via)
        stage.begin(scenario.seed, **scenario.seed_options)
        nodes = ", ".join(node.name for node in lab.spec.nodes)
        show(f"# An emulated Proxmox VE cluster is running on this machine: {nodes}.", DIM)
        try:
            scenario.play(stage)
        except CheckFailed as failure:
            show(f"\n{scenario.name} did not end as expected: {failure}")
            return CHECK_FAILED
    show(f"\n{scenario.name} ended as expected, after {time.monotonic() - began:.0f} s.")
    return 0


def _interrupt(_signal: int, _frame: FrameType | None) -> None:
    """Raise KeyboardInterrupt, and ignore further signals so that they cannot interrupt the cleanup."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


if __name__ == "__main__":
    if not sys.warnoptions:
        warnings.simplefilter("ignore")  # deprecation warnings from libraries would only distract the viewer
    for number in (signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as in the background of a shell script
            signal.signal(number, _interrupt)
    sys.exit(main())
