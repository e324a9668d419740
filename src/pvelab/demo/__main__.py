"""`python -m pvelab.demo`, also `homelab demo` and scripts/demo: tell one story, and say if it ended as promised."""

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
from pvelab.installation import IS_CLONE, NEEDS_LINUX, PROJECT, is_on_linux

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
        description="Tell a story: a Proxmox VE cluster in the lab, the commands a user types, what comes of them.",
        epilog="Exit code 0: the story ended as promised, whatever the codes of its commands; 1: it did not; "
        "2: wrong usage, no Linux, or a library is not installed; 130: interrupted.",
    )
    parser.add_argument("name", nargs="?", default="begin", choices=STORIES, metavar="NAME", help="default: begin")
    parser.add_argument("--via", choices=("api", "ssh"), help="how the commands reach Proxmox (default: their choice)")
    parser.add_argument("--list", action="store_true", help="list the stories and their promises")
    return parser.parse_args(words)


def _tell(story: Story, via: str | None) -> int:
    try:
        from pvelab.lab import PACE_DEMO, Lab
    except ModuleNotFoundError as missing:
        if (missing.name or "").startswith("pvelab") or not IS_CLONE:
            raise
        demo = shlex.join([str(PROJECT / "scripts" / "demo"), story.name])
        sys.stderr.write(f"error: not all libraries of poetry.lock are installed: {missing}\n  try: {demo}\n")
        return CANNOT_BEGIN
    began = time.monotonic()
    show(f"{story.name}: {story.promise}")
    with (
        tempfile.TemporaryDirectory(prefix="homelab-demo-") as folder,
        Lab(folder=Path(folder) / "lab", pace=PACE_DEMO) as lab,
    ):
        stage = Stage(lab=lab, folder=Path(folder), via=via)
        stage.begin(story.seed)
        nodes = ", ".join(node.name for node in lab.spec.nodes)
        show(f"# An emulated Proxmox VE cluster is up on this machine: {nodes}.")
        try:
            story.tell(stage)
        except PromiseBroken as broken:
            show(f"\n{story.name} did not end as promised; {broken}")
            return NOT_AS_PROMISED
    show(f"\n{story.name} ended as promised, after {time.monotonic() - began:.0f} s.")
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
