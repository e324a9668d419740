"""Measure the time from the failure of a VM to a Ready node, if the failure comes just after a scheduled run.

Time is simulated, with the delays of a real host that are described for --repair.
"""

import argparse
import sys
import tempfile
from itertools import product
from pathlib import Path

from bench.common.runs import run_homelab
from bench.common.timing import HOSTS, OverlappingClock, Stages, silent_addresses
from homelab.cli.commands.schedule.interval import DEFAULT_MINUTES
from pvelab.lab import Lab, LabSpec
from support.quiet_ssh import leave_packets_unlogged
from support.scenarios.world import hang, vm_on

FAILURES = {
    "crash": "crashed",
    "hang": "hung after it was Ready",
    "boot-hang": "hung during its boot",
    "unbootable": "crashed, and its OS no longer boots",
}
AIMS_MINUTES = {("crash", DEFAULT_MINUTES): 2.5, ("crash", 1): 1.5, ("hang", DEFAULT_MINUTES): 5, ("hang", 1): 4.5}
"""By failure and interval. The others have no aim, because a slow boot and the owner have to be waited for."""
UP_FOR_S = 3600
GIVE_UP_AFTER_S = 2 * 3600


def measure(failure: str, host: str, interval_minutes: int) -> float:
    """Let the VM on this host fail, and return the minutes until scheduled runs have made it Ready."""
    clock = OverlappingClock()
    cron = ("--cron", "--every", str(interval_minutes))
    interval_s = 60 * interval_minutes
    with tempfile.TemporaryDirectory(prefix="homelab-unattended-") as directory:
        home = Path(directory)
        lab = Lab(LabSpec(), home / "lab", clock)
        lab.start("self-founded", servers=1)
        try:
            lab.write_env(home / ".env")
            clock.advance(UP_FOR_S)
            run_homelab(home, clock, *cron)
            failed_at = clock.now()
            vmid, vm = vm_on(lab, host)
            stages = Stages(vmid)
            if failure == "hang":
                lab.fault("panic", machine=vm["config"]["name"])
            elif failure == "boot-hang":
                hang(lab, host)
            else:
                if failure == "unbootable":
                    lab.fault("broken-system", vm=vm["config"]["name"])
                lab.power_off(vmid)
            while "Ready" not in stages.reached_at:
                if clock.now() - failed_at > GIVE_UP_AFTER_S:
                    raise SystemExit(f"the VM on {host} {FAILURES[failure]}, and was not repaired")
                clock.advance(interval_s - (clock.now() - failed_at) % interval_s)
                lab.look(lambda world: setattr(world.clock, "timer", clock.timer))
                with silent_addresses(lab, clock, lambda _: None), clock.running(lambda: lab.look(stages.watch)):
                    run_homelab(home, clock, *cron, may_fail=True)
                lab.look(lambda world: setattr(world.clock, "timer", None))
            return (stages.reached_at["Ready"] - failed_at) / 60
        finally:
            lab.stop()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--every", type=int, metavar="MINUTES", help=f"only this interval, not {DEFAULT_MINUTES} and 1")
    parser.add_argument("--failure", choices=FAILURES, help="only this failure")


def main(arguments: argparse.Namespace) -> int:
    """Print each measurement. Return 0 if all of them reach their aim."""
    leave_packets_unlogged()
    is_reached = True
    intervals = [arguments.every] if arguments.every else [DEFAULT_MINUTES, 1]
    failures = [arguments.failure] if arguments.failure else list(FAILURES)
    for interval, failure, role in product(intervals, failures, HOSTS):
        minutes = measure(failure, HOSTS[role], interval)
        aim = AIMS_MINUTES.get((failure, interval))
        figure = f"--every {interval}, {role} {FAILURES[failure]}: Ready after {minutes:.2f} minutes"
        sys.stdout.write(f"{figure} (aim: {aim})\n" if aim else f"{figure}\n")
        sys.stdout.flush()
        is_reached = is_reached and (aim is None or minutes <= aim)
    return int(not is_reached)
