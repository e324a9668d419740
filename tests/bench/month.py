"""Simulate a month of a three-server cluster, print every notification, and check that each was worth sending.

The schedule runs every two minutes only around the events. The quiet time in between is skipped, except for one run a
day. The full disk is simulated by letting fsync fail in the home directory of homelab's user.
"""

import argparse
import errno
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from bench.common.runs import run_homelab
from pvelab.lab import Lab, LabSpec
from support.clock import SteppingClock
from support.homes import with_imports
from support.quiet_ssh import asking_ssh_once, leave_empty_packets_unsent, leave_packets_unlogged
from support.scenarios.messages import Message, Receiver, receiving
from support.scenarios.world import all_ready, hang

# All times are minutes since the midnight before the first day.
INTERVAL = 2
HOUR = 60
DAY = 24 * HOUR
DAYS = 30
ALERT = "needs attention (high)"
REMINDER = "needs attention (default)"
ALL_CLEAR = "healthy again (default)"
UPDATE = "update (default)"
ROUTINE = "update (low)"


def at(day: int, hour: int, minute: int = 0) -> int:
    return (day - 1) * DAY + hour * HOUR + minute


class Step(NamedTuple):
    """Something that happens, and for how long the schedule then runs every two minutes."""

    minute: int
    text: str
    happen: Callable[[], object] = lambda: None
    watched_minutes: int = 15


class Episode(NamedTuple):
    """Steps that belong together, and the messages that are expected until the next episode begins."""

    name: str
    steps: Sequence[Step]
    expected: Sequence[str] = ()
    has_failed_pings: bool = False
    max_lines: int = 6


class Month:
    """Three servers, their owner and their schedule."""

    def __init__(self, lab: Lab, clock: SteppingClock, home: Path, receiver: Receiver) -> None:
        self.lab = lab
        self.clock = clock
        self.home = home
        self.receiver = receiver
        self.is_disk_full = False
        self.run_count = 0
        self._began_at = 0.0
        self._fsync = os.fsync

    def list_episodes(self) -> list[Episode]:
        lab = self.lab
        owner = partial(run_homelab, self.home, self.clock)
        down = partial(lab.fault, "node-down")
        return [
            Episode("a quiet start", [Step(at(1, 0), "The schedule is installed.")]),
            Episode(
                "a planned reboot of pve2",
                [
                    Step(at(3, 18, 1), "The owner runs `homelab stop pve2`.", partial(owner, "stop", "pve2"), 5),
                    Step(at(3, 18, 8), "pve2 goes off.", partial(down, node="pve2"), 25),
                    Step(at(3, 18, 34), "pve2 boots, and the schedule returns its VM to service.", lab.clear_faults),
                ],
            ),
            Episode(
                "an edit of .env",
                [
                    Step(at(6, 20, 1), "The owner sets VM_MEMORY_3.", partial(self._edit, "VM_MEMORY_3=3G"), 80),
                    Step(at(7, 19, 1), "The owner runs `homelab --yes`.", partial(owner, "--yes")),
                ],
                [ROUTINE],
            ),
            Episode(
                "a crash, which the run that finds it repairs",
                [Step(at(9, 14, 2), "The VM on pve2 crashes.", partial(lab.power_off, 101))],
                [UPDATE],
            ),
            Episode(
                "a hang, which a restart cures",
                [Step(at(11, 9, 1), "The VM on pve3 hangs.", partial(hang, lab, "pve3", is_busy=True), 35)],
                [UPDATE],
            ),
            Episode(
                "a planned reboot of pve1",
                [
                    Step(at(14, 10, 1), "The owner runs `homelab stop pve1`.", partial(owner, "stop", "pve1"), 5),
                    Step(at(14, 10, 8), "pve1 goes off.", partial(down, node="pve1"), 20),
                    Step(at(14, 10, 31), "pve1 boots.", lab.clear_faults, 0),
                    Step(at(14, 10, 33), "The owner runs `homelab start pve1`.", partial(owner, "start", "pve1")),
                ],
            ),
            Episode(
                "a dead host that returns",
                [
                    Step(at(17, 2, 41), "pve3 dies.", partial(down, node="pve3"), 35),
                    Step(at(19, 17, 1), "pve3 has a new power supply, and boots.", lab.clear_faults, 20),
                ],
                [ALERT, REMINDER, REMINDER, ALL_CLEAR],
                has_failed_pings=True,
                max_lines=7,
            ),
            Episode(
                "a VM that is stuck on boot",
                [Step(at(21, 11, 1), "The VM on pve2 crashes, and its OS no longer boots.", self._break_os, 70)],
                [UPDATE, ALERT, ALL_CLEAR],
                has_failed_pings=True,
                max_lines=9,  # the all-clear also says what is only on the old disk
            ),
            Episode(
                "a full disk on homelab's own machine",
                [
                    Step(at(22, 2, 31), "The disk fills up.", partial(setattr, self, "is_disk_full", True), 130),
                    Step(at(23, 8, 1), "The owner frees up space.", partial(setattr, self, "is_disk_full", False)),
                ],
                [ALERT, REMINDER, ALL_CLEAR],
                has_failed_pings=True,
            ),
            Episode(
                "a renewal of each VM",
                [Step(at(27, 1, 56), "Ubuntu publishes an image.", partial(lab.fault, "image-renewed"), 130)],
                [ROUTINE] * 3,
            ),
        ]

    def play(self) -> bool:
        """Play the month, and return whether every episode had the expected messages."""
        self.lab.reset("self-founded", servers=3)
        url = self.receiver.url
        self.lab.write_env(self.home / ".env", NOTIFY_URL=f"{url}/notify", PING_URL=f"{url}/ping", RENEW_AFTER_DAYS="7")
        local = time.localtime(self.clock.now())
        self._began_at = self.clock.now() + 60 * (DAY - HOUR * local.tm_hour - local.tm_min) - local.tm_sec
        episodes = self.list_episodes()
        ends = [*(episode.steps[0].minute for episode in episodes[1:]), DAYS * DAY]
        with patch("os.fsync", self._fsync_unless_full):
            verdicts = [self._play_episode(episode, end) for episode, end in zip(episodes, ends, strict=True)]
        _say(f"{self.run_count} scheduled runs; all nodes are Ready at the end: {all_ready(self.lab)}")
        return all(verdicts) and all_ready(self.lab)

    def _play_episode(self, episode: Episode, end: int) -> bool:
        _say(f"=== {episode.name}\n")
        steps = {step.minute: step for step in episode.steps}
        watched = {
            minute for step in steps.values() for minute in range(step.minute, step.minute + step.watched_minutes)
        }
        minutes = range(episode.steps[0].minute, end)
        runs = {
            minute for minute in minutes if minute % DAY == 3 * HOUR or (minute in watched and not minute % INTERVAL)
        }
        sent: list[Message] = []
        for minute in sorted({*steps, *runs}):
            is_late = self._wait_until(minute)
            if minute in steps:
                _say(f"{_format_time(minute)}  ({steps[minute].text})\n")
                steps[minute].happen()
            if minute in runs and not is_late:  # a timer leaves a run out while another is in progress
                sent += self._run(minute)
        messages = [message for message in sent if message.path == "/notify"]
        found = [f"{message.title.rpartition(': ')[2]} ({message.priority})" for message in messages]
        failed_pings = sum(message.path not in ("/notify", "/ping/0") for message in sent)
        is_right = (
            found == list(episode.expected)
            and (episode.has_failed_pings or not failed_pings)
            and all(len(message.text.splitlines()) <= episode.max_lines for message in messages)
        )
        verdict = (
            "RIGHT" if is_right else f"WRONG: expected {list(episode.expected)}, in {episode.max_lines} lines or fewer"
        )
        _say(f"{verdict}: {', '.join(found) or 'no message'}; {failed_pings} failed pings\n")
        return is_right

    def _wait_until(self, minute: int) -> bool:
        """Let the time pass, and return whether it was over already."""
        due_at = self._began_at + 60 * minute
        is_late = self.clock.now() > due_at
        for _ in range(60):  # in steps at first, because each stage of a boot schedules the next
            self.clock.advance(max(min(due_at - self.clock.now(), 10), 0))
        self.clock.advance(max(due_at - self.clock.now(), 0))
        return is_late

    def _run(self, minute: int) -> list[Message]:
        self.run_count += 1
        run_homelab(self.home, self.clock, "--cron", "--every", str(INTERVAL), may_fail=True)
        sent = self.receiver.taken()
        for message in sent:
            if message.path == "/notify":
                body = "".join(f"    {line}\n" for line in message.text.splitlines())
                _say(f"{_format_time(minute)}  priority {message.priority}\n    {message.title}\n{body}")
        return sent

    def _break_os(self) -> None:
        self.lab.fault("broken-system", vm="k3s-vm-pve2")
        self.lab.power_off(101)

    def _edit(self, line: str) -> None:
        with (self.home / ".env").open("a") as env_file:
            env_file.write(f"{line}\n")

    def _fsync_unless_full(self, descriptor: int) -> None:
        if self.is_disk_full and Path(f"/proc/self/fd/{descriptor}").readlink().is_relative_to(self.home):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        self._fsync(descriptor)


def _format_time(minute: int) -> str:
    return f"Day {minute // DAY + 1}, {minute % DAY // HOUR:02}:{minute % HOUR:02}"


def _say(text: str) -> None:
    sys.stdout.write(f"{text}\n")
    sys.stdout.flush()


def main(_arguments: argparse.Namespace) -> int:
    """Print each notification. Return 0 if they are the expected ones."""
    _say(__doc__ or "")
    leave_packets_unlogged()
    leave_empty_packets_unsent()
    clock = SteppingClock()
    with (
        tempfile.TemporaryDirectory(prefix="month-") as folder,
        Lab(with_imports(LabSpec()), Path(folder) / "lab", clock) as lab,
        receiving() as receiver,
        patch("subprocess.run", asking_ssh_once(subprocess.run, Path(folder))),
        patch("homelab.guest.access.login.SUDO_TIMEOUT_S", 2),  # this timeout is in real time
        patch("homelab.runtime.invocation.program_command", lambda: "homelab"),
    ):
        home = Path(folder).resolve() / "homelab"
        home.mkdir()
        return int(not Month(lab, clock, home, receiver).play())
