"""`lab`, the command in the demo's shell that breaks the cluster and lets time pass."""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from pvelab.demo.accidents import Refused, request
from pvelab.demo.fast_clock import FastClock
from pvelab.demo.phone import show_unread
from pvelab.demo.stage import DIM, show

ACTIONS = {
    "crash": ("VM", "turn a VM off without a shutdown"),
    "hang": ("VM", "freeze a VM's kernel"),
    "break": ("VM", "crash a VM, and leave its OS unable to boot"),
    "kill": ("HOST", "cut a host's power"),
    "revive": ("HOST", "turn a dead host on again"),
}
DEFAULT_INTERVAL_MINUTES = 2
MAX_MINUTES = 24 * 60
NIGHT_HOUR = 1
NIGHT_RUNS = 6
"""Enough scheduled runs to back up three VMs, one after the other."""
INTERRUPTED = 130
NOTHING_NEW = "the schedule keeps checking, and has nothing new to report."
WAITING = "the schedule waits, in case the fault passes or you are fixing it."


def main(folder: Path, argv: Sequence[str]) -> int:
    """Run `lab ARGV` for the emulator in this directory, and return the exit code."""
    arguments = _parse(argv)
    if arguments.action in ("wait", "night"):
        crontab = subprocess.run(["crontab", "-l"], capture_output=True, text=True, check=False)
        interval_minutes = read_interval_minutes(crontab.stdout)
        if arguments.action == "night":
            pass_night(folder, interval_minutes)
        else:
            wait(folder, arguments.minutes, interval_minutes)
        return 0
    try:
        show(request(folder, arguments.action, arguments.name))
    except Refused as refusal:
        sys.stderr.write(f"lab: {refusal}\n")
        return 1
    return 0


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="lab",
        description="Break the emulated cluster, or let time pass.",
        epilog="Name a VM by its name, its VMID or its host, as in: lab crash pve3",
    )
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    for action, (target, summary) in ACTIONS.items():
        actions.add_parser(action, help=summary).add_argument("name", metavar=target)
    waiting = actions.add_parser("wait", help="let a number of minutes pass, with their scheduled runs")
    waiting.add_argument("minutes", type=_parse_minutes, metavar="MINUTES")
    actions.add_parser("night", help="skip to the next night, in which the schedule backs up the volumes")
    return parser.parse_args(argv or ["--help"])


def _parse_minutes(text: str) -> int:
    if not (text.isdecimal() and 1 <= int(text) <= MAX_MINUTES):
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number from 1 to {MAX_MINUTES}")
    return int(text)


def read_interval_minutes(crontab: str) -> int | None:
    """Return how often this crontab runs homelab, or None if the schedule is off."""
    entry = re.search(r"^[\d*].* --cron(?: --every ([1-9]\d*))?", crontab, re.MULTILINE)
    return int(entry[1] or DEFAULT_INTERVAL_MINUTES) if entry else None


def wait(folder: Path, minutes: int, interval_minutes: int | None) -> None:
    """Let the minutes pass, and run homelab when cron would. No run starts while the previous one is at work."""
    clock = FastClock(folder)
    began = clock.now()
    end = began + 60 * minutes

    if interval_minutes is None:
        show("Self-repair is off. To turn it on, run: homelab schedule")
    else:
        interval_s = 60 * interval_minutes
        previous_reason = ""
        while (due := (clock.now() // interval_s + 1) * interval_s) <= end:
            clock.sleep(due - clock.now())
            minute = f"Minute {(due - began) / 60:.0f}"
            reason = run_on_schedule(interval_minutes, f"{minute}: the schedule runs homelab.")
            if reason and reason != previous_reason:
                show(f"{minute}: {reason}", DIM)
            previous_reason = reason
            show_unread(folder)

    clock.sleep(end - clock.now())
    show(f"Minute {(clock.now() - began) / 60:.0f}: the wait is over.", DIM)


def pass_night(folder: Path, interval_minutes: int | None) -> None:
    """Skip to the hour at which the nightly backups begin, and let the schedule run a few times."""
    clock = FastClock(folder)
    local_s = clock.now() + time.localtime(clock.now()).tm_gmtoff
    clock.advance((NIGHT_HOUR * 3600 - local_s) % (24 * 3600))
    show("It is one o'clock at night, when the schedule backs up each VM that has volumes.")
    wait(folder, NIGHT_RUNS * (interval_minutes or DEFAULT_INTERVAL_MINUTES), interval_minutes)
    if interval_minutes:
        show("To list the backups, run: homelab restore-volume")


def run_on_schedule(interval_minutes: int, heading: str) -> str:
    """Run homelab as cron does, and show its output below the heading. If it prints nothing, return the reason."""
    command = ["homelab", "--cron", "--every", str(interval_minutes)]
    with subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as run:
        try:
            output, _ = run.communicate()
        except KeyboardInterrupt:
            output, _ = run.communicate()  # it has received Ctrl-C too, and finishes its current step
            show(output.rstrip())
            raise
    if not output:
        return WAITING if run.returncode else NOTHING_NEW
    show(heading, DIM)
    show(output.rstrip())
    return ""


if __name__ == "__main__":
    try:
        sys.exit(main(Path(sys.argv[1]), sys.argv[2:]))
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
