"""`python -m pvelab.demo`, also `homelab demo` and scripts/demo: tell one story, and say if it ended as expected."""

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

from pvelab.demo.stage import PromiseBroken, Stage, show
from pvelab.demo.stories import STORIES, Story
from pvelab.workstation.invocation import IS_CLONE, NEEDS_LINUX, PROJECT, is_on_linux

NOT_AS_PROMISED = 1
CANNOT_BEGIN = 2
INTERRUPTED = 130


def main(argv: Sequence[str] | None = None) -> int:
    """Tell the story that the command line names; return the exit code."""
    arguments = _parse(argv)
    if arguments.list:
        width = max(map(len, STORIES))
        show("\n".join(f"{story.name:<{width}}  {story.promise}" for story in STORIES.values()))
        return 0
    if not is_on_linux():
        sys.stderr.write(f"{NEEDS_LINUX}\n")
        return CANNOT_BEGIN
    try:
        return _tell(STORIES[arguments.name], arguments.via)
    except KeyboardInterrupt:
        return INTERRUPTED


def _parse(argv: Sequence[str] | None) -> argparse.Namespace:
    """The arguments. `--typed-as` is for programs that start this one: its name as the user knows it."""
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
        "name", nargs="?", default="begin", choices=STORIES, metavar="NAME", help="the scenario to run (default: begin)"
    )
    parser.add_argument("--via", choices=("api", "ssh"), help="how to connect to Proxmox (default: automatic)")
    parser.add_argument("--list", action="store_true", help="list the scenarios")
    return parser.parse_args(words)


def _tell(story: Story, via: str | None) -> int:
    try:
        from pvelab.lab import PACE_DEMO, Lab
    except ModuleNotFoundError as missing:
        if (missing.name or "").startswith("pvelab") or not IS_CLONE:
            raise
        demo = shlex.join([str(PROJECT / "scripts" / "demo"), story.name])
        sys.stderr.write(
            f"error: a library from poetry.lock is not installed: {missing}\n  To install it and start the demo, "
            f"run:\n    {demo}\n"
        )
        return CANNOT_BEGIN
    began = time.monotonic()
    show(f"{story.name}: {story.promise}")
    with (
        tempfile.TemporaryDirectory(prefix="homelab-demo-") as folder,
        Lab(folder=Path(folder) / "lab", pace=PACE_DEMO) as lab,
    ):
        stage = Stage(lab=lab, folder=Path(folder), via=via)
        stage.begin(story.seed, **story.seed_options)
        nodes = ", ".join(node.name for node in lab.spec.nodes)
        show(f"# An emulated Proxmox VE cluster is running on this machine: {nodes}.")
        try:
            story.tell(stage)
        except PromiseBroken as broken:
            show(f"\n{story.name} did not end as expected: {broken}")
            return NOT_AS_PROMISED
    show(f"\n{story.name} ended as expected, after {time.monotonic() - began:.0f} s.")
    return 0


def _interrupt(_signal: int, _frame: FrameType | None) -> None:
    """End as by Ctrl-C, once: further signals would interrupt the tidying up."""
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    raise KeyboardInterrupt


if __name__ == "__main__":
    if not sys.warnoptions:
        warnings.simplefilter("ignore")  # what one library deprecates in another is nothing to whoever watches
    for number in (signal.SIGINT, signal.SIGTERM):
        if signal.getsignal(number) is not signal.SIG_IGN:  # as in the background of a shell script
            signal.signal(number, _interrupt)
    sys.exit(main())
