"""Measure for how long a node is out of service during a resize, compared with the time that no tool could avoid.

The outage lasts from the stop of k3s until the node is Ready with its new boot. The shutdown, the boot and the start
of k3s are unavoidable. Time is simulated, with the same delays and omissions as for --repair.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from bench.common.runs import run_homelab
from bench.common.timing import HOSTS, OverlappingClock, Stages, silent_addresses
from pvelab.lab import Lab, LabSpec
from pvelab.proxmox.state import World
from support.quiet_ssh import leave_packets_unlogged
from support.scenarios.world import vm_on

API_AIM = 1.15
MEMORY_MIB = 3072


@dataclass(slots=True)
class Outage:
    """The outage of one VM, as the emulator saw it."""

    new_boot: Stages
    old_boot_id: str
    began_at: float = 0.0
    k3s_exited_at: float = 0.0

    def watch(self, world: World) -> None:
        machine = world.guests.machine_if_on(world.vms[self.new_boot.vmid])
        if machine is None or machine.boot_id != self.old_boot_id:
            self.new_boot.watch(world)
            return
        states = {unit.active for name, unit in machine.systemd.units.items() if name.startswith("k3s")}
        if "active" in states:
            self.began_at = world.clock.now()
        if states & {"active", "deactivating"}:
            self.k3s_exited_at = world.clock.now()

    @property
    def duration_s(self) -> float:
        return self.new_boot.reached_at["Ready"] - self.began_at

    def unavoidable_s(self, world: World) -> float:
        """Return the time for k3s to exit, for the guest to power off, and for one boot, which starts k3s."""
        boot_s = self.new_boot.reached_at["Ready"] - self.new_boot.reached_at["powered on"]
        shutdown_s = self.k3s_exited_at - self.began_at + world.timings.acpi_s
        return shutdown_s + world.timings.start_s + boot_s


def measure(host: str, via: str) -> tuple[float, float]:
    """Resize one VM in a cluster of a server and two agents. Return its outage and the unavoidable part."""
    leave_packets_unlogged()
    clock = OverlappingClock()
    with tempfile.TemporaryDirectory(prefix="homelab-resize-") as directory:
        home = Path(directory)
        lab = Lab(LabSpec(), home / "lab", clock)
        lab.start("self-founded", servers=1)
        try:
            lab.write_env(home / ".env")
            run_homelab(home, clock, "--via", via)  # --yes applies only what was edited after this run
            lab.write_env(home / ".env", **{f"VM_MEMORY_{host.removeprefix('pve')}": f"{MEMORY_MIB}M"})
            vmid = vm_on(lab, host)[0]
            outage = Outage(Stages(vmid), lab.look(lambda world: world.guests.machine_in(world.vms[vmid]).boot_id))
            lab.look(outage.watch)
            lab.look(lambda world: setattr(world.clock, "timer", clock.timer))
            with silent_addresses(lab, clock, lambda _: None), clock.running(lambda: lab.look(outage.watch)):
                run_homelab(home, clock, "--via", via, "--yes")
            lab.look(lambda world: setattr(world.clock, "timer", None))
            if vm_on(lab, host)[1]["config"]["memory"] != str(MEMORY_MIB):
                raise SystemExit(f"VM {vmid} was not resized")
            return outage.duration_s, lab.look(outage.unavoidable_s)
        finally:
            lab.stop()


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--via", choices=("api", "ssh"), default="api", help="the transport; only api has an aim")


def main(arguments: argparse.Namespace) -> int:
    """Print each measurement. Return 0 if those over the API reach their aim."""
    via = arguments.via
    aim = f" (aim: {API_AIM})" if via == "api" else ""
    ratios = []
    for scenario, host in HOSTS.items():
        outage_s, unavoidable_s = measure(host, via)
        ratios.append(outage_s / unavoidable_s)
        sys.stdout.write(f"{scenario} over {via.upper()}: {ratios[-1]:.2f}{aim}\n")
        sys.stdout.write(f"  not Ready for {outage_s:.1f} s, of which {unavoidable_s:.1f} s are unavoidable\n")
    return int(via == "api" and max(ratios) > API_AIM)
