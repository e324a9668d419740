"""Measure the time from the failure of a VM to a Ready node, if the failure comes just after a scheduled run.

Time is simulated, with the delays of a real host that `scripts/bench --repair --help` describes.
"""

import argparse
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from homelab.cli.commands.schedule.interval import DEFAULT_MINUTES
from pvelab.lab import Lab, LabSpec
from support.quiet_ssh import leave_packets_unlogged
from support.repair_bench import HOSTS, OverlappingClock, Stages, run_homelab, silent_addresses
from support.scenarios.world import hang, vm_on

AIMS_MINUTES = {"crashed": 7, "hung": 25}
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
            run_homelab(home, clock, *cron)
            failed_at = clock.now()
            stages = Stages(vm_on(lab, host)[0])
            if failure == "hung":
                hang(lab, host)
            else:
                lab.power_off(stages.vmid)
            while "Ready" not in stages.reached_at:
                if clock.now() - failed_at > GIVE_UP_AFTER_S:
                    raise SystemExit(f"the {failure} VM on {host} was not repaired")
                clock.advance(interval_s - (clock.now() - failed_at) % interval_s)
                lab.look(lambda world: setattr(world.clock, "timer", clock.timer))
                with silent_addresses(lab, clock, lambda _: None), clock.running(lambda: lab.look(stages.watch)):
                    run_homelab(home, clock, *cron, may_fail=True)
                lab.look(lambda world: setattr(world.clock, "timer", None))
            return (stages.reached_at["Ready"] - failed_at) / 60
        finally:
            lab.stop()


def main(argv: Sequence[str]) -> int:
    """Print each measurement. Return 0 if all of them reach their aim."""
    parser = argparse.ArgumentParser(prog="scripts/bench --unattended", description=__doc__, allow_abbrev=False)
    parser.add_argument("--every", type=int, default=DEFAULT_MINUTES, metavar="MINUTES", help="the schedule's interval")
    arguments = parser.parse_args(argv)
    leave_packets_unlogged()
    is_reached = True
    for failure, aim in AIMS_MINUTES.items():
        for role, host in HOSTS.items():
            minutes = measure(failure, host, arguments.every)
            sys.stdout.write(f"{failure} {role}: Ready after {minutes:.1f} minutes (aim: {aim})\n")
            sys.stdout.flush()
            is_reached = is_reached and minutes <= aim
    return int(not is_reached)
