"""Helpers that interrupt runs, act while a run is in progress, and inspect what it leaves behind."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from re import fullmatch, split
from typing import Any, Literal

from pvelab.lab import Action, Arrival, Lab
from support.scenarios.world import asked

NODES = ("pve1", "pve2", "pve3")
START_TEST_VM = "homelab-start-test"
"""The small VM by which a run tests whether a host can start any."""
PATIENCE_S = 60.0


@dataclass(slots=True)
class Killer:
    """Kills the run at the first matching request, and drops its later requests.

    `how` selects the moment: before the request runs (reset), just after it (reset-after), or halfway through (drop).
    """

    fits: Callable[[Arrival], bool]
    how: Literal["reset", "reset-after", "drop"] = "reset"
    kill: Callable[[], None] = lambda: None
    has_killed: bool = False
    is_over: bool = False

    def take(self, arrival: Arrival) -> Action | None:
        if self.is_over:
            return None
        if self.has_killed:
            return Action("reset")
        if not self.fits(arrival):
            return None
        if self.how != "reset":
            return Action(self.how, when_cut=self._end)
        self._end()
        return Action("reset")

    def _end(self) -> None:
        self.has_killed = True
        self.kill()


killers: list[Killer] = []
"""The killers that apply to the next run."""


@contextmanager
def _killed(killer: Killer) -> Iterator[None]:
    killers.append(killer)
    try:
        yield
    finally:
        killers.remove(killer)
    assert killer.has_killed, "the run never came to this request"


def killed(method: str, path: str, *, after: bool = False, of_test_vm: bool = False) -> Any:
    """Kill runs in this block with SIGKILL just before or just after the request METHOD path.

    With `of_test_vm`, only requests about the probe VM that tests the host match. Otherwise, those are ignored.
    """
    test_vms: set[str] = set()

    def is_meant(arrival: Arrival) -> bool:
        what = asked(arrival)
        is_its_creation = START_TEST_VM in (arrival.params.get("name"), *arrival.command_line.split())
        if is_its_creation:
            test_vms.add(arrival.params.get("vmid") or arrival.command_line.split()[2])
        is_of_test_vm = is_its_creation or bool(test_vms & set(split("[/: ]", what)))
        return fullmatch(f"{method} {path}", what) is not None and is_of_test_vm == of_test_vm

    return _killed(Killer(is_meant, "reset-after" if after else "reset"))


def killed_at_command(words: str) -> Any:
    """Kill runs in this block just before a command with these words runs on any machine."""
    return _killed(Killer(lambda arrival: words in arrival.command_line))


def killed_after(fits: Callable[[Arrival], bool]) -> Any:
    """Kill runs in this block just after the first request that fits."""
    return _killed(Killer(fits, "reset-after"))


@contextmanager
def under_way(lab: Lab, homelab: Any) -> Iterator[None]:
    """Start a run in another process, which blocks while it inspects the VMs until it is killed."""
    is_resumed = threading.Event()

    def hold(arrival: Arrival) -> Action | None:
        if is_resumed.is_set() or "/cluster/resources" not in asked(arrival):
            return None
        is_resumed.set()
        return Action("hang")

    lab.on_request(hold)
    run = threading.Thread(target=homelab.elsewhere)
    run.start()
    assert is_resumed.wait(PATIENCE_S)
    try:
        yield
    finally:
        homelab.processes.kill()
        run.join()


def killed_while_writing(path: str) -> Any:
    """Kill runs in this block while they write a remote file whose path has this prefix."""
    return _killed(Killer(lambda arrival: f"dd of={path}" in arrival.command_line, "drop"))


class Ending:
    """Sends a termination signal once, and waits until the run has acknowledged it."""

    def __init__(self, number: signal.Signals) -> None:
        self._number, self._is_given = number, False

    def give(self) -> None:
        if self._is_given:
            return
        self._is_given = True
        os.kill(os.getpid(), self._number)
        deadline = time.monotonic() + PATIENCE_S
        while "interrupted" not in sys.stderr.getvalue():
            assert time.monotonic() < deadline, "the run does not say that it has heard the signal"
            time.sleep(0.01)


def left_over(lab: Lab) -> dict[str, list[str]]:
    """Volumes by storage that no VM's configuration names."""
    seen = lab.snapshot()
    named = " ".join(text for vm in seen["vms"].values() for text in vm["config"].values())
    return {
        where: lost
        for where, volumes in seen["volumes"].items()
        if (lost := [volume for volume in volumes if volume not in named])
    }


def tags(lab: Lab) -> dict[int, str]:
    return {vmid: vm["config"].get("tags", "") for vmid, vm in lab.snapshot()["vms"].items()}


def open_writes(homelab: Any) -> int:
    """Count the unfinished writes in the journal, which does not exist before the first write."""
    journals = list(homelab.home.glob("state/homelab/*/journal.jsonl"))
    assert len(journals) <= 1
    text = "".join(journal.read_text() for journal in journals)
    return text.count('"event": "intended"') - text.count('"event": "ended"')
