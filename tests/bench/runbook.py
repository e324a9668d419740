"""Follow the runbook's four scenarios and its manual override in a cluster that an earlier script made.

The owner types only `python -m homelab.main` and `scripts/delete_vm.py NODE VMID`, and says yes to their questions. If
that is not enough, the first message has to print a cure, which the owner follows. Every VM has a volume, and one VM
that is not in `.env` must stay as it is.
"""

import argparse
import re
import shlex
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import pytest

from support.clock import SteppingClock
from support.direct import send_requests_directly
from support.quiet_ssh import leave_empty_packets_unsent, leave_packets_unlogged
from support.reusable_lab import ReusableLab
from support.scenarios import world
from support.scenarios.harness import Run
from support.scenarios.joined_home import FOUR_HOSTS, SEED, JoinedHome

FOREIGN_VMID = 900
NOTICED_AFTER_S = 1200
MOST_CURES = 3
CURES = ("", "start", "restart", "rebuild", "delete-vm", "trust")
"""The commands of homelab that the owner takes for a cure. "" is a plain run."""


class Case(NamedTuple):
    """`story` is a key of STORIES, and `number` the block of the VM that it is about."""

    story: str
    servers: int
    number: int = 1
    is_first_run: bool = False
    """homelab has never run in this home."""

    @property
    def is_only_server(self) -> bool:
        return self.servers == self.number == 1

    def __str__(self) -> str:
        parts = [self.story, f"{self.servers} server{'s' * (self.servers > 1)}"]
        if self.story in ABOUT_ONE_VM:
            role = "another server" if self.number <= self.servers else "an agent"
            parts.append("the server at K3S_EXISTING_NODE_IP" if self.number == 1 else role)
        return ", ".join(parts + ["first run"] * self.is_first_run)


class Owner:
    """Types commands at a terminal, and keeps a record of them."""

    def __init__(self, home: JoinedHome, case: Case) -> None:
        self.home, self.lab, self.case = home, home.lab, case
        self.hosts = [node.name for node in self.lab.spec.nodes[:-1]]
        """The hosts in `.env`."""
        self.host = self.hosts[case.number - 1]
        self.with_photo: list[str] = []
        self.cures: list[str] = []
        self.transcript: list[str] = []

    def add_photos(self, *, without: str = "") -> None:
        self.with_photo = [host for host in self.hosts if host != without]
        for host in self.with_photo:
            self.home.add_photo(host)

    def wait(self) -> None:
        for _ in range(NOTICED_AFTER_S // 30):
            self.home.clock.advance(30)

    def type(self, *words: str, command: str = "main") -> Run:
        """The owner agrees to everything, except to disable the block of a deleted VM."""
        is_deletion = command == "delete_vm" or words[:1] == ("delete-vm",)
        answers = f"k3s-vm-{self.host}\nn\ny\n" if is_deletion else "y\n" * 5
        run = self.home.laptop(*words, typed=answers, command=command)
        self.transcript.append(f"$ {command} {shlex.join(words)}\n{run.err}{run.out}[exit code {run.exit_code}]")
        return run

    def delete(self) -> Run:
        return self.type(self.host, str(self.home.vmid(self.host)), command="delete_vm")

    def follow_cure(self, run: Run) -> Run:
        """Run the first cure in this output that has not been tried."""
        hints = [words for words in self.home.hints(run.text) if "".join(words[:1]) in CURES]
        untried = [words for words in hints if shlex.join(["homelab", *words]) not in self.cures]
        assert untried, "the message has no cure"
        assert len(self.cures) < MOST_CURES, "too many cures"

        self.cures.append(shlex.join(["homelab", *untried[0]]))
        return self.type(*untried[0])

    def run_until_whole(self) -> None:
        """Run homelab, and follow its cures until every VM in `.env` is a Ready node."""
        run = self.type()
        while not self._is_whole():
            run = self.follow_cure(run)
        assert run.exit_code == 0, "the last command fails, although the cluster is whole"

    def _is_whole(self) -> bool:
        names = {f"k3s-vm-{host}" for host in self.hosts}
        return self.lab.vitals().has_quorum and names <= world.ready_members(self.lab)


def _set_up_fresh(owner: Owner) -> None:
    owner.run_until_whole()


def _repair(break_vm: Callable[[JoinedHome, str], object]) -> Callable[[Owner], None]:
    def play(owner: Owner) -> None:
        owner.add_photos()
        break_vm(owner.home, owner.host)
        owner.wait()
        owner.run_until_whole()

    return play


def _pause(home: JoinedHome, host: str) -> None:
    home.lab.shell(host, f"qm suspend {home.vmid(host)}")


def _add_node(owner: Owner) -> None:
    """The runbook's block has four keys, and STORAGE_n is the storage of the VM's disk."""
    owner.add_photos()
    number, node = len(owner.lab.spec.nodes), owner.lab.spec.nodes[-1]
    block = {"NODE": node.name, "STORAGE": node.disk_storage, "CPU_RATIO": "0.8", "MEMORY_RATIO": "0.8"}
    owner.home.set(**{f"{key}_{number}": value for key, value in block.items()})
    owner.hosts.append(node.name)
    owner.run_until_whole()


def _leave_healthy(owner: Owner) -> None:
    owner.add_photos()
    before = owner.lab.snapshot()["vms"]

    run = owner.type()

    assert run.exit_code == 0, "the run fails"
    assert owner.lab.snapshot()["vms"] == before, "a VM has changed"
    assert run.out.count("is healthy, skipping") == run.out.count("already in cluster, skipping") == len(owner.hosts)


def _override(*, is_stuck: bool, has_volume: bool) -> Callable[[Owner], str]:
    def play(owner: Owner) -> str:
        owner.add_photos(without="" if has_volume else owner.host)
        if is_stuck:
            owner.home.stick_on_boot(owner.host)
            owner.wait()
        return _delete_and_run(owner, is_stuck=is_stuck, has_volume=has_volume)

    return play


def _delete_and_run(owner: Owner, *, is_stuck: bool, has_volume: bool) -> str:
    old_os, before = owner.home.os_of(owner.host), owner.lab.snapshot()["vms"]

    run = owner.delete()

    if owner.case.is_only_server or has_volume:
        assert run.exit_code, "the deletion is not refused"
        assert owner.lab.snapshot()["vms"] == before, "a refused deletion has changed a VM"
    if owner.case.is_only_server and not is_stuck:
        return "refused"

    while run.exit_code:
        run = owner.follow_cure(run)
    if any("--allow-data-loss" in cure for cure in owner.cures) and has_volume:
        owner.with_photo.remove(owner.host)
    owner.run_until_whole()
    assert owner.home.os_of(owner.host) != old_os, "the VM is not replaced"
    return ""


def _override_foreign(owner: Owner) -> str:
    run = owner.home.laptop(owner.lab.spec.nodes[-1].name, FOREIGN_VMID, typed="web\n", command="delete_vm")
    assert run.exit_code, "the deletion is not refused"
    return "refused"


ABOUT_ONE_VM = {
    "2 stopped": _repair(JoinedHome.crash),
    "2 paused": _repair(_pause),
    "2 stuck on boot": _repair(JoinedHome.stick_on_boot),
    "override": _override(is_stuck=False, has_volume=False),
    "override with a volume": _override(is_stuck=False, has_volume=True),
    "override when stuck": _override(is_stuck=True, has_volume=False),
    "override when stuck with a volume": _override(is_stuck=True, has_volume=True),
}
STORIES = {
    "1 fresh setup": _set_up_fresh,
    **ABOUT_ONE_VM,
    "3 new node": _add_node,
    "4 all healthy": _leave_healthy,
    "override of a foreign VM": _override_foreign,
}
ALSO_AS_FIRST_RUN = ("2 stopped", "2 stuck on boot", "override when stuck")


def list_cases() -> Iterator[Case]:
    """Yield each story with one, two and three servers, and for each kind of VM that the cluster then has."""
    for story in sorted(STORIES):
        for servers, numbers in ((1, (1, 3)), (2, (1, 2, 3)), (3, (1, 3))):
            for number in numbers if story in ABOUT_ONE_VM else (1,):
                yield Case(story, servers, number, is_first_run=story == "1 fresh setup")
            if story in ALSO_AS_FIRST_RUN:
                yield Case(story, servers, is_first_run=True)


def move_in(home: JoinedHome, case: Case) -> Owner:
    """Build the home of this case. The last host is not in `.env`, and has the foreign VM."""
    lab, spare = home.lab, home.lab.spec.nodes[-1]
    blocks = len(lab.spec.nodes) - 1
    if case.story == "1 fresh setup":
        lab.reset("fresh", servers=case.servers)
    else:
        lab.reset(SEED, servers=case.servers, vms=blocks)
    lab.shell(spare.name, f"qm create {FOREIGN_VMID} --name web --memory 512 --scsi0 {spare.disk_storage}:1")
    home.move_in(has_run=not case.is_first_run, blocks=blocks)
    return Owner(home, case)


def play(owner: Owner) -> str:
    """Play the owner's case, and return how it has ended. Raises AssertionError if it has gone wrong."""

    def read_foreign_vms() -> dict[int, object]:
        vms = owner.lab.snapshot()["vms"]
        return {vmid: vm for vmid, vm in vms.items() if not vm["config"]["name"].startswith("k3s-vm-")}

    foreign_vms = read_foreign_vms()
    ending = STORIES[owner.case.story](owner)

    assert read_foreign_vms() == foreign_vms, "a VM that is not in .env has changed"
    if ending:
        return ending

    assert all(map(owner.home.has_photo, owner.with_photo)), "a volume is lost"
    assert world.ready_members(owner.lab) == set(world.k3s(owner.lab)["nodes"]), "a dead node is left"
    assert len(world.servers(owner.lab)) >= owner.case.servers, "a server is lost"
    return f"works after {', then '.join(owner.cures)}" if owner.cures else "works"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--only", default="", metavar="REGEX", help="select cases by their printed name")
    parser.add_argument("--verbose", action="store_true", help="print homelab's output, also if a case goes well")


def main(arguments: argparse.Namespace) -> int:
    """Print one row for each case, and return 1 if one has gone wrong."""
    leave_packets_unlogged()
    leave_empty_packets_unsent()
    clock, exit_code = SteppingClock(), 0
    with (
        tempfile.TemporaryDirectory(prefix="homelab-runbook-") as directory,
        ReusableLab(FOUR_HOSTS, Path(directory) / "lab", clock) as lab,
        pytest.MonkeyPatch.context() as patch,
    ):
        send_requests_directly(patch)
        for number, case in enumerate(one for one in list_cases() if re.search(arguments.only, str(one))):
            clock.restart()
            lab.reset_on_first_use(may_restore=True)
            with JoinedHome(lab, clock, Path(directory) / str(number)) as home:
                exit_code |= _report(move_in(home, case), is_verbose=arguments.verbose)
    return exit_code


def _report(owner: Owner, *, is_verbose: bool) -> bool:
    """Play a case and print its row. Return whether it has gone wrong."""
    try:
        ending, is_wrong = play(owner), False
    except AssertionError as failure:
        ending, is_wrong = f"FAILED: {failure}", True
    details = owner.transcript if is_wrong or is_verbose else []
    sys.stdout.write("\n".join((f"{owner.case} | {ending}", *details)) + "\n")
    sys.stdout.flush()
    return is_wrong
