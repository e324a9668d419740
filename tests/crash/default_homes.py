"""Losses in homes whose owner has set up nothing beyond the quick start. See `scripts/bench --disasters`.

Each VM has an app that writes the time into a file every hour. The loss comes in the evening, after two nights. The
owner then follows `status`, and the file that comes back tells how much is lost.
"""

from __future__ import annotations

import re
import shlex
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import pytest

from bench.common.stopwatch import Stopwatch
from crash.aftermath import Ending, crash_recovered_vm
from crash.arena import Arena
from crash.disasters import check_schedule
from crash.only_host import PROCEDURE
from crash.owner import Owner, Step, WrongTurn
from crash.pools import list_full_pools
from pvelab.lab import GIB, LOCAL, LOCAL_LVM, Lab, LabSpec, NodeSpec, StorageSpec
from support.direct import send_requests_directly
from support.homes import sparing_folder
from support.output import unwrapped
from support.quick_start import DAY, HOUR, QuickStart
from support.scenarios import joined_home, world
from support.scenarios.saved_home import volume_of

FAST = StorageSpec("fast", "lvmthin", ("images", "rootdir"), 900 * GIB, disk="nvme")
BULK = StorageSpec("bulk", "dir", ("backup", "iso"), 900 * GIB, path="/mnt/pve/bulk", disk="hdd")
NAS = StorageSpec("nas", "nfs", ("backup",), 2000 * GIB, path="/mnt/pve/nas")
LOSS_HOUR = 18
RUN_HOURS = (1, 2, 3, 4, 5, 6, 12, LOSS_HOUR)
"""A real schedule runs every few minutes, but its runs by day only cost time here."""
MAX_AGE_S = 86_400
LIBRARY_GIB = 90
SYSTEM_GIB = 8
"""What Ubuntu, k3s and the apps' images take."""


def _build_spec(count: int, *added: StorageSpec) -> LabSpec:
    """Return hosts that have the installer's storages, and the `added` ones."""
    storages = (LOCAL, LOCAL_LVM, *added)
    nodes = (NodeSpec(f"pve{n}", 8, 32_768, storages, disk_storage=LOCAL_LVM.name) for n in range(1, count + 1))
    return LabSpec(nodes=tuple(nodes))


HOMES = {
    "one-drive": _build_spec(1),
    "two-ssds": _build_spec(1, FAST),
    "ssd-and-hdd": _build_spec(1, BULK),
    "nas": _build_spec(1, NAS),
    "three-hosts": _build_spec(3),
    "first-user": joined_home.FOUR_HOSTS,
    "adopted": _build_spec(3),
    "library-90-one-drive": _build_spec(1),
    "library-90-nas": _build_spec(1, NAS),
    "library-90-three-hosts": _build_spec(3),
    "library-90-crowded": _build_spec(3),
}
"""With two SSDs, the VM is on the second one. The schedule runs on the first host.

In the crowded home, another guest fills the pool of the host that a recovery would otherwise choose.
"""


class Row(NamedTuple):
    home: str
    fate: str
    """`deleted-vm`, `dead-host`, `dead-drive` under the VM's disks, or `dead-boot-drive` of the only host."""
    host: str
    has_copy: bool = True
    """False if the home has no other machine or drive that could have one."""

    def __str__(self) -> str:
        return f"{self.home}-{self.fate}-{self.host}"


ROWS = (
    Row("one-drive", "deleted-vm", "pve1"),
    Row("one-drive", "dead-boot-drive", "pve1", has_copy=False),
    Row("two-ssds", "deleted-vm", "pve1"),
    Row("two-ssds", "dead-drive", "pve1"),
    Row("ssd-and-hdd", "deleted-vm", "pve1"),
    Row("ssd-and-hdd", "dead-boot-drive", "pve1"),
    Row("nas", "deleted-vm", "pve1"),
    Row("nas", "dead-boot-drive", "pve1"),
    Row("three-hosts", "deleted-vm", "pve2"),
    Row("three-hosts", "dead-drive", "pve2"),
    Row("three-hosts", "dead-host", "pve3"),
    Row("three-hosts", "dead-host", "pve1"),
    Row("first-user", "deleted-vm", "pve"),
    Row("first-user", "dead-drive", "piglet"),
    Row("first-user", "dead-host", "piglet"),
    Row("first-user", "dead-host", "fawn"),
    Row("adopted", "deleted-vm", "pve2"),
    Row("adopted", "dead-drive", "pve2"),
    Row("adopted", "dead-host", "pve3"),
    Row("adopted", "dead-host", "pve1"),
    Row("library-90-one-drive", "deleted-vm", "pve1"),
    Row("library-90-nas", "dead-boot-drive", "pve1"),
    Row("library-90-three-hosts", "deleted-vm", "pve2"),
    Row("library-90-three-hosts", "dead-drive", "pve2"),
    Row("library-90-three-hosts", "dead-host", "pve3"),
    Row("library-90-three-hosts", "dead-host", "pve1"),
    Row("library-90-crowded", "dead-host", "pve3"),
)


class Result(NamedTuple):
    """How one row has gone. `problems` is empty if all is well."""

    age_s: float | None
    """How old the file that has come back was at the loss. None if it is lost."""
    source: str
    """Where the archive was."""
    steps: list[str]
    problems: list[str]
    transcript: list[str]
    ending: Ending | None = None


def play(row: Row, stopwatch: Stopwatch | None = None) -> Result:
    """Let two nights pass, cause the loss, and follow `status`."""
    clock = stopwatch.clock if stopwatch else None
    with Arena(HOMES[row.home], clock) as arena, _build_home(arena, row.home) as home:
        lab = home.lab
        names = sorted(world.ready_members(lab))
        victim = next(vm for vm in _list_vms(lab, row.host) if vm.name in names)
        if row.home.startswith("library-90"):
            _add_library(lab, victim.name, names)
        lost_at = _live(home, names)
        if row.home == "library-90-crowded":
            lab.fault("storage-full", node="pve1", storage=LOCAL_LVM.name, left_gib=LIBRARY_GIB)

        owner = Owner(home, stopwatch=stopwatch)
        try:
            _strike(owner, row, victim)
            if row.has_copy:
                _run_once(owner, victim)
            owner.follow_status()
            if row.fate == "dead-boot-drive" and (line := f"homelab schedule --on {row.host}") not in owner.steps:
                owner.take(Step(line, ""))  # the runbook's next step
        except WrongTurn as turn:
            return Result(None, "", owner.steps, [f"The owner is stuck: {turn}."], owner.transcript)

        files = {name: _read_file(lab, name) for name in names}
        written_at = files.pop(victim.name)
        age_s = None if written_at is None else lost_at - written_at
        problems = [f"{name} has lost its latest file." for name in files if files[name] != lost_at]
        if row.has_copy and (age_s is None or age_s > MAX_AGE_S):
            problems.append(f"{victim.name} has not come back with a file from the last day.")
        problems += list_full_pools(lab)
        if evidence := check_schedule(home):
            problems.append(evidence)
        ending = crash_recovered_vm(home, {victim.name: victim.vmid})
        problems += ending.list_problems(must_keep_vmids=row.has_copy)
        return Result(age_s, _find_source(owner), owner.steps, problems, owner.transcript, ending)


class _Vm(NamedTuple):
    name: str
    vmid: int
    storage: str


def _list_vms(lab: Lab, host: str) -> Iterator[_Vm]:
    for vmid, vm in lab.snapshot()["vms"].items():
        if vm["node"] == host and vm["status"] == "running":
            yield _Vm(vm["config"]["name"], vmid, lab.system_disk(vmid).partition(":")[0])


@contextmanager
def _build_home(arena: Arena, name: str) -> Iterator[QuickStart]:
    lab = arena.lab
    first_host = lab.spec.nodes[0].name
    arena.begin("bare")
    with (
        pytest.MonkeyPatch.context() as patch,
        joined_home.JoinedHome(lab, arena.clock, arena.home, patch=patch) as home,
    ):
        send_requests_directly(patch)
        if name == "first-user":
            lab.reset(joined_home.SEED)
            home.move_in(first_host)
        elif name == "adopted":
            lab.reset("template-clones", layout="k3s-ansible", servers=3)
            home.adopt()
            home.schedule(first_host)
        elif name.startswith("library-90"):
            home.create(first_host, VM_DISK_SIZE="200G", **{f"VM_DISK_SIZE_{n}": None for n in (1, 2, 3)})
        else:
            home.create(first_host, **({"STORAGE_1": FAST.name} if name == "two-ssds" else {}))
        yield home


def _add_library(lab: Lab, victim: str, names: list[str]) -> None:
    """Give the disks a realistic weight."""
    for name in names:
        lab.fault("pod-data", machine=name, gib=SYSTEM_GIB + (LIBRARY_GIB if name == victim else 0))


def _live(home: QuickStart, names: list[str]) -> int:
    """Give each VM an app, and let it work until the evening after the second night. Return the last time written."""
    for name in names:
        home.lab.fault("pod-on", node=name, kind="local-path", pod=name)
        home.lab.shell(name, f"mkdir -p {volume_of(name)}")

    earliest = home.clock.now() + 2 * DAY * 60
    while True:
        now = int(home.clock.now())
        for name in names:
            home.lab.shell(name, f"echo {now} > {volume_of(name)}/file; sync")
        if now >= earliest and time.localtime(now).tm_hour == LOSS_HOUR:
            return now
        home.clock.advance(HOUR * 60)
        if time.localtime(home.clock.now()).tm_hour in RUN_HOURS:
            home.scheduled_runs()


def _strike(owner: Owner, row: Row, victim: _Vm) -> None:
    home = owner.home
    if row.fate == "deleted-vm":
        home.lab.shell(row.host, f"qm stop {victim.vmid}; qm destroy {victim.vmid}")
    elif row.fate == "dead-drive":
        home.lab.fault("drive-dies", node=row.host, storage=victim.storage, replaced=1)
    elif row.fate == "dead-host":
        home.kill_host(row.host)
    else:
        _reinstall(owner, row.host)
    home.tick(24, every=12)


def _run_once(owner: Owner, victim: _Vm) -> None:
    """Run `homelab`, as many owners do first. Raises WrongTurn if that creates a VM."""
    lab = owner.home.lab
    before = {world.uuid_of(vm) for vm in lab.snapshot()["vms"].values()}
    owner.transcript.append(f"$ homelab\n{owner.home.laptop().text}")
    if {world.uuid_of(vm) for vm in lab.snapshot()["vms"].values()} - before:
        raise WrongTurn(f"a run has put an empty VM in the place of {victim.name}")


def _reinstall(owner: Owner, host: str) -> None:
    """Install Proxmox on a new boot drive, add the other storages again, and log in as the runbook says."""
    home, lab = owner.home, owner.home.lab
    with sparing_folder(lab, host, f"{BULK.path}/dump"):
        home.reinstall_host(host)

    key = Path(lab.env["SSH_PUBKEY_PATH"]).read_text(encoding="utf-8").strip()
    lab.shell(host, f"mkdir -p /root/.ssh; echo {key} >> /root/.ssh/authorized_keys")
    for line in re.findall(r"^homelab .*$", PROCEDURE, re.MULTILINE):
        run = home.laptop(*shlex.split(line)[1:], typed="y\n" * 3)
        owner.steps.append(line)
        owner.transcript.append(f"$ {line}\n{run.text}[exit {run.exit_code}]")


def _read_file(lab: Lab, name: str) -> int | None:
    if name not in world.ready_members(lab):
        return None
    text = lab.shell(name, f"cat {volume_of(name)}/file || true").strip()
    return int(text) if text else None


def _find_source(owner: Owner) -> str:
    """Return where the restored archive was, such as `local on pve1`."""
    transcript = "\n".join(owner.transcript)
    restore = re.search(
        r"(?m)^Step .*: qmrestore \S+ .*\(on (\w+)\)", unwrapped(transcript).replace("Step ", "\nStep ")
    )
    storage = re.search(r"with its volumes: (\S+):backup/", unwrapped(transcript))
    if not (restore and storage):
        return ""
    streamed = re.search(r"HostKeyAlias=(\w+)", transcript)
    return f"{storage[1]} on {(streamed or restore)[1]}"
