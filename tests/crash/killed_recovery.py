"""Kills `homelab recover` before, after and inside its steps. See `scripts/bench --killed-recovery`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import pytest

from crash.aftermath import crash_recovered_vm, find_vmids
from crash.arena import Arena
from crash.disasters import check_schedule
from pvelab.lab import Lab
from support.direct import send_requests_directly
from support.quick_start import QuickStart
from support.recovery_killer import Point, RecoveryKiller
from support.scenarios import world
from support.scenarios.one_disk import PHOTO, with_photo


class Loss(NamedTuple):
    servers: int
    host: str


LOSSES = {"dead-host": Loss(3, "pve3"), "dead-drive": Loss(1, "pve1"), "deleted-vm": Loss(1, "pve3")}
"""They take one of three servers, the only server and an agent. The schedule runs on pve1."""
WRITES_INSIDE = 4
"""A step that is a command of homelab's is killed after this many of its writes, which are spread evenly."""


def list_points(arena: Arena, loss: str) -> dict[Point, str]:
    """Recover without a kill, and return each point with the beginning of its step's command."""
    with _lose(arena, loss) as (home, name, _):
        killer = RecoveryKiller(home, None)
        with killer.watching():
            home.must("recover", name, "--yes")

    points = {}
    for step, words in killer.steps.items():
        own = [Point("before", step)]
        if words[0] == "qmrestore":
            own.append(Point("during", step))
        elif (count := killer.writes[step]) > 1:
            numbers = {max(count * share // (WRITES_INSIDE + 1), 1) for share in range(1, WRITES_INSIDE + 1)}
            own += [Point("inside", step, number) for number in sorted(numbers)]
        points |= dict.fromkeys(
            [*own, Point("after", step)], " ".join(words[: 2 if words[0] in ("homelab", "qm") else 1])
        )
    return points | {Point("end"): "the summary"}


def play(arena: Arena, loss: str, point: Point) -> str:
    """Kill the recovery, let the schedule run, and recover again. Return what went wrong, or ""."""
    with _lose(arena, loss) as (home, name, vmid):
        lab = home.lab
        killer = RecoveryKiller(home, point)
        with killer.watching():
            home.laptop("recover", name, "--yes")
        if not killer.has_killed:
            return "The recovery never came to that point."

        arena.pass_time(120)  # Proxmox finishes its tasks
        before = _describe_vms(lab)
        runs = home.tick(40, every=20)  # longer than the schedule waits before it replaces a deleted VM
        if _describe_vms(lab) != before:
            return "\n".join([f"The schedule has changed {before} to {_describe_vms(lab)}.", *(r.text for r in runs)])

        run = home.laptop("recover", name, "--yes")
        if run.exit_code:
            return f"The second recovery has failed:\n{run.text}"
        wrong = _check_result(home, name, vmid)
        return f"{wrong}\n{run.text}" if wrong else ""


@contextmanager
def _lose(arena: Arena, loss: str) -> Iterator[tuple[QuickStart, str, int]]:
    """Yield the home, and the name and the VMID of its lost VM, whose photo is in a backup on a NAS."""
    servers, host = LOSSES[loss]
    lab, name = arena.lab, f"k3s-vm-{host}"
    arena.clear_faults()
    arena.clock.restart()
    arena.begin("self-founded", {"servers": servers})
    with pytest.MonkeyPatch.context() as patch, QuickStart(lab, arena.clock, arena.home, patch=patch) as home:
        send_requests_directly(patch)
        vmid = find_vmids(lab)[name]
        lab.shell(host, "pvesm add nfs nas --server nas --export /backups --content backup")
        if loss == "dead-drive":
            lab.shell(host, f"pvesm add dir ssd --path /mnt/ssd --content images --nodes {host}")
            lab.shell(host, "; ".join(f"qm disk move {vmid} {slot} ssd --delete 1" for slot in ("scsi0", "scsi20")))
        with_photo(lab, name)
        home.start_from(None)
        home.tick()
        lab.shell(name, "sync")
        lab.shell(host, f"vzdump {vmid} --storage nas")

        if loss == "dead-host":
            home.kill_host(host)
        elif loss == "dead-drive":
            lab.fault("drive-dies", node=host, storage="ssd")
        else:
            lab.shell(host, f"qm stop {vmid}; qm destroy {vmid}")
        arena.pass_time(360)
        yield home, name, vmid


def _describe_vms(lab: Lab) -> tuple[object, ...]:
    snapshot = lab.snapshot()
    vms = {vmid: (vm["node"], vm["status"], vm["config"].get("smbios1")) for vmid, vm in snapshot["vms"].items()}
    disks = {(place, one) for place, volumes in snapshot["volumes"].items() for one in volumes if "-disk-" in one}
    return vms, disks, sorted(world.voters(lab))


def _check_result(home: QuickStart, name: str, vmid: int) -> str:
    lab = home.lab
    twins = [vm for vm in lab.snapshot()["vms"].values() if vm["config"].get("name") == name]
    if len(twins) != 1 or name not in world.ready_members(lab) or not world.all_ready(lab):
        return f"{len(twins)} VMs are called {name}, and these nodes are Ready: {world.ready_members(lab)}."
    if world.k3s(lab)["diverged"]:
        return "The members of etcd have different data."
    if lab.shell(name, f"cat {PHOTO} || true") != "mine\n":
        return "The photo is not back."
    return check_schedule(home) or " ".join(crash_recovered_vm(home, {name: vmid}).list_problems(must_keep_vmids=True))
