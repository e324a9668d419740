"""Runs homelab, and checks the invariants that hold for every command and at any time."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from crash.damage import find_damage
from crash.lives.home import PASSWORD, TOPIC, Home
from crash.lives.phone import Phone
from crash.lives.steps import SCHEDULED_RUN
from crash.matrix import NEVER_SAID
from crash.processes import KILLED
from pvelab.lab import SeedFailed, Vitals
from support.laptop_rules import list_broken_commands, list_hidden_problems
from support.scenarios.messages import Message

STOPS_ETCD = ("stop --all", "restore")
FIRST_NOTE, LATER_NOTE = "/home/ubuntu/first", "/home/ubuntu/later"
UNSENT_EDITS = "does not have your latest edits"
CONFIG_MAP = "precious"
SILENT, BACK = "Self-repair has fallen silent", "Self-repair is back"
LIST_REGISTRIES = "ls /etc/rancher/k3s/registries.yaml 2>/dev/null || true"


@dataclass
class Failure(Exception):
    """A broken invariant, after `played` steps."""

    invariant: str
    detail: str
    played: int = 0


class Said(NamedTuple):
    """What one command printed and sent."""

    exit_code: int
    text: str
    messages: list[Message]

    @property
    def is_healthy(self) -> bool:
        """Whether `status` has called the cluster healthy."""
        return bool(re.search(r"^Cluster +healthy", self.text, re.MULTILINE))

    @property
    def is_quiet(self) -> bool:
        return (self.exit_code, self.text, self.messages) == (0, "", [])


@dataclass
class Oracle:
    home: Home
    files: dict[tuple[str, str], str] = field(default_factory=dict)
    """The content that each VM must have at each path."""
    secrets: list[str] = field(default_factory=lambda: [PASSWORD, TOPIC])
    envs_with_registries: set[Path] = field(default_factory=set)
    has_open_alert: bool = False
    has_heard_of_repeated_hangs: bool = False
    has_heard_of_silence: bool = False
    """The watcher's last word is its alert."""
    phone: Phone = field(default_factory=Phone)
    _vitals: Vitals | None = None
    _damage: list[str] = field(default_factory=list)

    def homelab(self, line: str) -> Said:
        """Run a command on the main computer."""
        with self.keeping_registries(line, self.home.main.env):
            return self.observe(line, lambda: self.home.main.run(line))

    def run_schedule(self) -> Said:
        """Start a scheduled run if its machine is up, and try the commands in its notifications."""
        home = self.home
        if not home.is_scheduler_up():
            home.stage.note("(no scheduled run, because its host is off)")
            return Said(0, "", [])
        said = self.observe(SCHEDULED_RUN, lambda: home.scheduler.run(SCHEDULED_RUN))
        if home.shape.is_quick_start and said.messages:
            home.stage.events["notification tried on the laptop"] += len(said.messages)
            text = "\n".join(message.text for message in said.messages)
            if broken := list_broken_commands(text, home.main.run, home.scheduler.run):
                raise Failure("broken command", broken[0])
        return said

    def check_same_problems(self) -> None:
        """The owner's computer must report every problem that the schedule's host does."""
        home = self.home
        if not (home.shape.is_quick_start and home.is_scheduler_up()):
            return
        home.stage.events["comparison of the two machines"] += 1
        if hidden := list_hidden_problems(home.main.run, home.scheduler.run):
            self.observe("status (on the schedule's host)", lambda: home.scheduler.run("status"))
            if UNSENT_EDITS not in self.homelab("status --details").text:  # other settings have other problems
                raise Failure("hidden problem", f"only the schedule's host reports {hidden}")

    @contextmanager
    def keeping_registries(self, line: str, env: Path) -> Iterator[None]:
        """`--yes` must not remove a registries.yaml that has never been in the `.env` of its computer."""
        is_unknown = line == "--yes" and env not in self.envs_with_registries
        names = self.home.list_working() if is_unknown else ()
        before = [name for name in names if self._read(name, LIST_REGISTRIES)]
        yield
        if removed := [name for name in before if self._read(name, LIST_REGISTRIES) == ""]:
            raise Failure("reverted", f"`homelab --yes` has removed the other computer's registries from {removed}")

    def observe(self, line: str, run: Callable[[], tuple[int, str]]) -> Said:
        """Run a command, and raise Failure if it does harm or says what it must not."""
        foreign_vms = self.home.read_vms(are_foreign=True)
        self._vitals = None if line.startswith(STOPS_ETCD) else self.home.lab.vitals()
        exit_code, text = run()
        self.watch()
        self._vitals = None
        said = self.hear(line, exit_code, text)
        if self.home.read_vms(are_foreign=True) != foreign_vms:
            raise Failure("foreign VM", f"`homelab {line}` has changed one")
        if self._damage:
            raise Failure("damage", f"`homelab {line}`: {self._damage}")
        return said

    def watch(self) -> None:
        """Compare etcd and the disks with the previous look. Call this whenever time passes."""
        if before := self._vitals:
            self._vitals = self.home.lab.vitals()
            self._damage += find_damage(before, self._vitals)

    def hear(self, line: str, exit_code: int, text: str) -> Said:
        """Record a command's output and notifications, and raise Failure if they show a bug or a secret."""
        stage = self.home.stage
        messages = stage.receiver.taken()
        whole = text + "".join(f"[sent, {one.priority}] {one.title}\n{one.text}\n" for one in messages)
        stage.note(f"$ homelab {line}\n{re.sub(r' --env [^ ]+[.]env', '', whole)}[exit code {exit_code}]")
        stage.events["scheduled run" if line == SCHEDULED_RUN else "command"] += 1
        stage.events["killed run"] += exit_code == KILLED
        for one in messages:
            if SILENT in one.title or BACK in one.title:  # these say nothing about the cluster
                self.has_heard_of_silence = SILENT in one.title
                continue
            is_over = one.title.endswith("healthy again") or "resolved" in f"{one.title} {one.text}".lower()
            self.has_open_alert = one.title.endswith("needs attention") or (self.has_open_alert and not is_over)
            self.has_heard_of_repeated_hangs |= "keeps hanging" in f"{one.title} {one.text}"
            if cause := self.phone.receive(one, stage.arena.clock.now()):
                raise Failure("flood", f"a third urgent message within an hour says: {cause}")
        if any(words in whole for words in NEVER_SAID):
            raise Failure("internal error", f"in `homelab {line}`")
        if any(secret in whole for secret in self.secrets):
            raise Failure("secret", f"`homelab {line}` shows one")
        return Said(exit_code, text, messages)

    def is_silence_told(self) -> bool:
        """Return whether the watcher's alert is open, even if it has arrived since the last command."""
        return self.has_heard_of_silence or any(SILENT in one.title for one in self.home.stage.receiver.got)

    def check_files(self) -> None:
        """The later note in /home may be on an old OS disk, as after a crash. All else must be in its place."""
        working, vms = self.home.list_working(), self.home.read_vms()
        for (name, path), text in self.files.items():
            if name not in working or self._read(name, f"cat {path} || true") in (text, None):
                continue
            if not (path == LATER_NOTE and any(key.startswith("unused") for key in vms[name]["config"])):
                raise Failure("data lost", f"{path} on {name}")

    def check_cluster_data(self) -> None:
        """Every server of a healthy cluster must have what was stored in it at the beginning."""
        for name in self.home.lab.vitals().live_voters:
            if CONFIG_MAP not in (self._read(name, "kubectl get configmaps -n default -o name") or ""):
                raise Failure("data lost", f"the cluster of {name} lacks the ConfigMap")

    def check_status(self) -> None:
        """`status` must not call the cluster healthy while an enabled node is down."""
        down = set(self.home.read_nodes()) - self.home.list_ready() - self.home.list_disabled()
        if down and self.homelab("status").is_healthy and down - self.home.list_ready():
            raise Failure("false health", f"status says healthy while {sorted(down)} is not Ready")

    def _read(self, machine: str, line: str) -> str | None:
        """Return a command's output, or None if the machine has just hung or stopped."""
        with suppress(KeyError, SeedFailed):
            return self.home.lab.shell(machine, line).strip()
        return None
