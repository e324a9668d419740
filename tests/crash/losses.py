"""Loses VMs, hosts, drives or outside servers, and checks homelab's way back. See `scripts/bench --disasters`.

`status`, `plan`, a run and the alert have to offer the same way, and an owner who follows only `status` has to end with
the newest file and claim that have survived. After a dead host, the result has to last; see `aftermath.py`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

import pytest

from bench.common.stopwatch import Stopwatch
from crash import aftermath, dead_drive
from crash.aftermath import Ending
from crash.arena import Arena
from crash.disasters import check_schedule
from crash.loss_rows import DEFAULT_RATIO, LATEST, NOTHING, Loss, Row
from crash.owner import Owner, WrongTurn, run_kubectl
from crash.pools import list_full_pools
from crash.ways_back import Offers, find_way, find_way_of_run
from pvelab.lab import GIB, LOCAL, LOCAL_ZFS, LabSpec, NodeSpec, StorageSpec
from support.direct import send_requests_directly
from support.quick_start import QuickStart
from support.scenarios import joined_home, world
from support.scenarios.saved_home import volume_of

NAS = StorageSpec("nas", "nfs", ("backup",), 2000 * GIB, path="/mnt/pve/nas")
HARDWARE = {"pve1": (12, 32_768), "pve2": (4, 16_384), "pve3": (32, 65_536)}
"""The threads and MiB of each host. No VM can start unchanged on a smaller host than its own."""
PASTED = ("only-server-drive-recreated+homelab", "1-of-3-drive-inactive+proxmox+replica")
"""In these rows, the owner pastes the steps of `recover --dry-run`. In the others, `recover` takes them."""


@dataclass
class Result:
    """How one row has gone. `problems` is empty if all is well."""

    offers: Offers
    verdict: str
    steps: list[str]
    file: str
    claim: str
    problems: list[str]
    transcript: list[str]
    ending: Ending | None = None
    aftermath: str = ""
    """What was measured after a dead host."""


def play(row: Row, interval_minutes: int = 2, stopwatch: Stopwatch | None = None) -> Result:
    """Compare the four answers to this loss, and then follow `status`. The interval is that of the last hour."""
    with Arena(build_spec(row), stopwatch.clock if stopwatch else None) as arena:
        with lose(arena, row) as (home, lost, alert):
            vmids = set(arena.lab.snapshot()["vms"])
            offers, transcript = _collect_offers(home, alert)
            if set(arena.lab.snapshot()["vms"]) == vmids:
                owner = Owner(home, pastes=str(row) in PASTED, stopwatch=stopwatch)
                return _follow_status(owner, row, lost, offers, transcript, interval_minutes)

        with lose(arena, row) as (home, lost, _):  # the run has replaced a VM, so the owner starts from the loss again
            owner = Owner(home, pastes=str(row) in PASTED, stopwatch=stopwatch)
            return _follow_status(owner, row, lost, offers, transcript, interval_minutes)


def build_spec(row: Row) -> LabSpec:
    ratios = {"cpu_ratio": row.loss.ratio, "memory_ratio": row.loss.ratio}
    storages = {host: (LOCAL, LOCAL_ZFS, NAS, *dead_drive.list_storages(row, host)) for host in row.loss.all_hosts}
    nodes = (
        NodeSpec(host, *HARDWARE[host], storages[host], disk_storage="local-zfs", **ratios)
        for host in row.loss.all_hosts
    )
    return LabSpec(nodes=tuple(nodes))


# --- Before the owner looks -------------------------------------------------------------------------------------------


@contextmanager
def lose(arena: Arena, row: Row) -> Iterator[tuple[QuickStart, dict[str, int], str]]:
    """Build the home, make its copies and let the loss happen. Yield the home, the lost VMIDs and the first alert."""
    with pytest.MonkeyPatch.context() as patch:
        send_requests_directly(patch)
        with _build_home(arena, row.loss, patch) as home:
            if row.loss.on_drive:
                dead_drive.arrange_disks(home.lab, row.loss)
            _make_copies(home, row)
            lost = {f"k3s-vm-{host}": world.vm_on(home.lab, host)[0] for host in row.loss.hosts}
            _strike(home, row.loss)
            alert = _wait_for_alert(home)
            if row.loss.fate == "recreated":  # the first start waits five minutes for its ZFS volumes
                home.tick(12, every=6)
            yield home, lost, alert


@contextmanager
def _build_home(arena: Arena, loss: Loss, patch: pytest.MonkeyPatch) -> Iterator[QuickStart]:
    servers = loss.roles.count("s")
    roles = {f"K3S_ROLE_{n}": "server" if role == "s" else "agent" for n, role in enumerate(loss.roles, start=1)}
    roles |= dead_drive.choose_storages(loss)
    arena.begin("bare")
    kind = joined_home.JoinedHome if loss.is_joined else QuickStart
    with kind(arena.lab, arena.clock, arena.home, patch=patch) as home:
        if loss.is_joined:
            arena.lab.reset(joined_home.SEED, servers=servers)
            home.move_in(loss.keeper)
        elif loss.outside:
            arena.lab.reset("healthy", servers=loss.outside, datastore="sqlite" if loss.outside == 1 else "etcd")
            home.start_from(None, loss.keeper)
        elif servers == 2:  # `create-cluster` reports that as a failure
            arena.lab.reset("self-founded", servers=servers)
            home.start_from(None, loss.keeper, **roles)
        else:
            home.create(loss.keeper, **roles, **dict(_list_size_keys(loss)))
        yield home


def _list_size_keys(loss: Loss) -> Iterator[tuple[str, str | None]]:
    """Yield the edits of the file from `init` that give the VMs their sizes."""
    for number, host in enumerate(loss.all_hosts, start=1):
        for fixed, ratio, total in zip(
            ("VM_CORES", "VM_MEMORY"), ("CPU_RATIO", "MEMORY_RATIO"), HARDWARE[host], strict=True
        ):
            if loss.has_fixed_sizes:
                yield f"{fixed}_{number}", str(int(total * loss.ratio))
                yield f"{ratio}_{number}", None
            elif loss.ratio != DEFAULT_RATIO:
                yield f"{ratio}_{number}", str(loss.ratio)


def _make_copies(home: QuickStart, row: Row) -> None:
    """Give each VM an app. Its file and the cluster's claims change before each copy, and after the last one."""
    lab, loss = home.lab, row.loss
    for host in loss.all_hosts:
        lab.fault("pod-on", node=f"k3s-vm-{host}", kind="local-path", pod=host)
        lab.shell(f"k3s-vm-{host}", f"mkdir -p {volume_of(host)}")
    home.tick()

    copies = list(filter(None, row.copies.split("+")))
    for copy in copies:
        _write(home, loss, copy)
        if copy == "homelab":
            home.must("backup")
        for host in loss.hosts:
            vmid, _ = world.vm_on(lab, host)
            if copy == "proxmox":
                lab.shell(host, f"vzdump {vmid} --storage nas")
            elif copy == "replica":
                lab.shell(host, f"pvesr create-local-job {vmid}-0 {loss.keeper}")
        home.clock.advance(3600)
    home.tick()
    _write(home, loss, LATEST)

    if "homelab" not in copies:  # the schedule has taken its daily backup
        for file in home.folder.parent.rglob("*.tar.gz*"):
            file.unlink()
    home.taken()


def _write(home: QuickStart, loss: Loss, version: str) -> None:
    for host in loss.all_hosts:
        home.lab.shell(f"k3s-vm-{host}", f"echo {version} > {volume_of(host)}/file; sync")
    claim = {"kind": "PersistentVolumeClaim", "metadata": {"name": version, "namespace": "default"}, "spec": {}}
    run_kubectl(home.lab, f"echo '{json.dumps(claim)}' | kubectl create -f -; sync")


def _strike(home: QuickStart, loss: Loss) -> None:
    lab = home.lab
    for name in list(lab.k3s_servers)[: loss.outside]:
        lab.lasting_fault("server-off", machine=name)
    for host in loss.hosts:
        vmid, _ = world.vm_on(lab, host)
        if loss.on_drive:
            dead_drive.strike(lab, loss)
        elif loss.fate == "dead":
            home.kill_host(host)
        elif loss.fate == "deleted":
            lab.shell(host, f"qm stop {vmid}; qm destroy {vmid}")
        else:
            lab.fault("burnt-down", nodes=host, spared="local-zfs")


def _wait_for_alert(home: QuickStart) -> str:
    """Return the first urgent message, or "". After 30 minutes, the schedule would replace a deleted VM."""
    for _ in range(4):
        home.tick(6, every=6)
        if urgent := [message.text for message in home.taken() if message.priority == "high"]:
            return urgent[0]
    return ""


# --- The way back -----------------------------------------------------------------------------------------------------


def _collect_offers(home: QuickStart, alert: str) -> tuple[Offers, list[str]]:
    """Return what each answer offers first, and the answers themselves."""
    status = home.laptop("status").text
    if "homelab recover" in status:
        status = home.laptop("recover", "--dry-run").text
    plan = home.laptop("plan").text
    vmids = set(home.lab.snapshot()["vms"])
    run = home.laptop().text

    plans_vm = re.search(r"(?m)^pve\d +\S+ +create\b", plan) is not None
    has_created_vm = set(home.lab.snapshot()["vms"]) != vmids
    offers = Offers(
        status=find_way(status),
        plan=find_way_of_run(plan, creates_vm=plans_vm),
        run=find_way_of_run(run, creates_vm=has_created_vm),
        alert=find_way(alert) if alert else "no alert",
    )
    return offers, [f"The alert:\n{alert}", f"$ homelab plan\n{plan}", f"$ homelab\n{run}"]


def _follow_status(
    owner: Owner, row: Row, lost: dict[str, int], offers: Offers, transcript: list[str], interval_minutes: int
) -> Result:
    home = owner.home
    verdict = offers.judge(row.way)
    problems = [f"The right way is {row.way}, but homelab has {offers}."] if verdict == "WRONG" else []
    disks = dead_drive.list_disks(home.lab)
    try:
        owner.follow_status()
    except WrongTurn as turn:
        problems.append(f"The owner is stuck: {turn}.")
        return Result(offers, verdict, owner.steps, "?", "?", problems, [*transcript, *owner.transcript])

    files = {host: read_file(home, host) for host in row.loss.all_hosts}
    wanted = {host: row.file if host in row.loss.hosts else LATEST for host in files}
    if files != wanted:
        problems.append(f"The files are {files}, and not {wanted}.")
    claim = _find_newest_claim(home, row)
    if claim != row.claim:
        problems.append(f"The newest claim is {claim}, and not {row.claim}.")
    problems += list_full_pools(home.lab)
    if evidence := check_schedule(home):
        problems.append(evidence)

    file = files[(row.loss.hosts or row.loss.all_hosts)[0]]
    figures = ""
    if row.loss.fate == "dead" and row.loss.hosts:
        figures, later_problems = aftermath.play(owner, interval_minutes)
        problems += later_problems
    if row.loss.on_drive:
        home.lab.clear_faults()  # an inactive drive comes back
    ending = aftermath.crash_recovered_vm(home, lost)
    problems += ending.list_problems(must_keep_vmids=bool(row.loss.on_drive) or row.file != NOTHING)
    if row.loss.on_drive:
        problems += dead_drive.check_disks(home.lab, row, disks)
    transcript = [*transcript, *owner.transcript]
    return Result(offers, verdict, owner.steps, file, claim, problems, transcript, ending, figures)


def read_file(home: QuickStart, host: str) -> str:
    """Return the version of the file in the VM that was on this host, which may have been given up."""
    name = f"k3s-vm-{host}"
    if name not in world.ready_members(home.lab):
        return NOTHING
    return home.lab.shell(name, f"cat {volume_of(host)}/file || true").strip() or NOTHING


def _find_newest_claim(home: QuickStart, row: Row) -> str:
    listed = run_kubectl(home.lab, "kubectl get pvc -n default -o name")
    names = {line.partition("/")[2] for line in listed.split()}
    return next((version for version in (LATEST, *reversed(row.copies.split("+"))) if version in names), NOTHING)
