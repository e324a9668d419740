"""Checks that a recovery lasts: a crash is repaired, and after a dead host, a reboot and the next runs do no harm."""

from __future__ import annotations

from typing import NamedTuple

from crash.hints import HEALTHY
from crash.owner import Owner
from pvelab.lab import Lab
from support.output import unwrapped
from support.quick_start import QuickStart, is_host_up
from support.scenarios import world

RESERVE_MIB = 2048


class Ending(NamedTuple):
    """What has become of the lost VMs."""

    old_vmids: list[int]
    new_vmids: list[int | None]
    is_crash_repaired: bool

    @property
    def has_kept_vmids(self) -> bool:
        return self.new_vmids == self.old_vmids

    def list_problems(self, *, must_keep_vmids: bool) -> list[str]:
        problems = [] if self.is_crash_repaired else ["The schedule does not repair a crash."]
        if must_keep_vmids and not self.has_kept_vmids:
            problems.append(f"The VMIDs are {self.new_vmids}, and not {self.old_vmids}.")
        return problems


def find_vmids(lab: Lab) -> dict[str, int]:
    """Return the VMID of each VM on a host that is up, by its name."""
    vms = lab.snapshot()["vms"].items()
    return {vm["config"].get("name", ""): vmid for vmid, vm in vms if is_host_up(lab, vm["node"])}


def crash_recovered_vm(home: QuickStart, lost: dict[str, int]) -> Ending:
    """Crash the first of the `lost` VMs that is back, or else another one, and let the schedule run."""
    lab = home.lab
    members = world.ready_members(lab)
    vmids = find_vmids(lab)
    vmid = vmids[next(name for name in (*lost, *vmids) if name in members and name in vmids)]

    def is_repaired() -> bool:
        return lab.snapshot()["vms"][vmid]["status"] == "running" and world.ready_members(lab) == members

    lab.power_off(vmid)
    home.tick(8, every=4, until=is_repaired)
    return Ending(list(lost.values()), [vmids.get(name) for name in lost], is_repaired())


def play(owner: Owner, interval_minutes: int) -> tuple[str, list[str]]:
    """Continue after the owner's last step, and return the figures and the problems."""
    home = owner.home
    members = world.ready_members(home.lab)
    run = home.laptop("--yes")
    problems = [f"The next run fails:\n{run.text}"] if run.exit_code else []

    hosts = list(measure_spare_mib(home.lab))
    for host in hosts:
        home.kill_host(host)
    home.clock.advance(120)
    for host in hosts:
        home.revive_host(host)

    home.taken()
    home.tick(30, interval_minutes)
    early = home.taken()
    last_run = home.tick(30, interval_minutes)[-1]
    late = home.taken()
    owner.transcript += [f"After the reboot:\n{message.text}" for message in early]
    if late or last_run.exit_code:
        problems.append(
            "\n".join(["The schedule does not fall silent:", *(one.text for one in late[:1]), last_run.text])
        )

    status = home.laptop("status")
    if world.ready_members(home.lab) != members or not HEALTHY.search(status.out):
        problems.append(f"The cluster has not returned after the reboot:\n{status.text}")

    figures = [f"{len(early)} + {len(late)} messages"]
    before_steps = unwrapped(owner.transcript[1].partition("Take these steps")[0])
    for host, spare_mib in measure_spare_mib(home.lab).items():
        was_announced = f"{host} does not have enough memory" in before_steps
        figures.append(f"{host} keeps {spare_mib} MiB{', as announced' if was_announced else ''}")
        if spare_mib < RESERVE_MIB and not was_announced:
            problems.append(f"{host} keeps only {spare_mib} MiB, and `recover` did not say so first.")
    return ", ".join(figures), problems


def measure_spare_mib(lab: Lab) -> dict[str, int]:
    """Return the memory that its VMs leave to each host that is up."""
    vms = lab.snapshot()["vms"].values()
    return {
        host.name: host.memory_mib - sum(int(vm["config"]["memory"]) for vm in vms if vm["node"] == host.name)
        for host in lab.spec.nodes
        if is_host_up(lab, host.name)
    }
