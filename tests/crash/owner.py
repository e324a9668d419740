"""An owner who types what `status` prints after a loss, and nothing else."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from contextlib import nullcontext
from typing import NamedTuple

from bench.common.stopwatch import Stopwatch
from crash.hints import HEALTHY, OFFERS
from pvelab.lab import Lab, SeedFailed
from support.quick_start import QuickStart
from support.scenarios import world
from support.scenarios.harness import Run

MAX_LOOKS = 4
COMMAND = re.compile(
    r" {2,}((?:homelab|ssh|kubectl|qm|qmrestore|pvesh|pvesm|pvecm|mv|sleep|[A-Z][A-Z0-9_]+=\S*)(?: .*)?)"
)
QUOTED_IN_STEP = re.compile(r" *\d+\. .*`(homelab [^`]+)`")
SETTING = re.compile(r"[A-Z][A-Z0-9_]+=.*")
HOST = re.compile(r"\b[Oo]n (pve\d?|fawn|piglet|horse)\b[^.]*:$")
ONLY_LOOKS = ("homelab status", "homelab logs", "homelab help", "homelab doctor")
NEEDS_OWN_BACKUP = "homelab restore FILE"
"""The owner has no backup besides those that homelab finds."""
NEEDS_NEW_HOST = "homelab init"
"""A recovery names this for the day on which the owner has bought another host."""
RECOVER = "homelab recover"
ASKS_FIRST = ("restore", "rebuild", "delete-vm", "schedule", "stop")
TWO_SERVERS = "error: the cluster has only two voting servers"
"""A run that brings a cluster back to two servers reports that as a failure, which is none of the recovery."""


class WrongTurn(Exception):
    """A step has failed, or no step is left."""


class Step(NamedTuple):
    """A command or a line for `.env`, with the host that the text before it names."""

    line: str
    host: str


def list_steps(screen: str) -> Iterator[Step]:
    """Yield the steps that change something, in the order in which `status` prints them."""
    host = ""
    for line in OFFERS.sub("", screen).splitlines():
        command = COMMAND.fullmatch(line)
        if command is None or line.endswith((".", ":")):
            named = HOST.search(line)
            host = named[1] if named else ""
            if quoted := QUOTED_IN_STEP.match(line):
                yield Step(quoted[1], host)
        elif not command[1].startswith((*ONLY_LOOKS, NEEDS_OWN_BACKUP, NEEDS_NEW_HOST)):
            yield Step(command[1], host)


def run_kubectl(lab: Lab, line: str) -> str:
    """Run a command line on a Ready server, which stands in for the owner's kubeconfig."""
    return lab.shell(min(world.servers(lab) & world.ready_members(lab)), line)


class Owner:
    """Agrees to every question. `steps` has what was typed, and `transcript` also what was answered.

    With `pastes`, the owner takes the steps of `recover --dry-run` instead of running `recover`. A `stopwatch` times
    that command.
    """

    def __init__(self, home: QuickStart, *, pastes: bool = False, stopwatch: Stopwatch | None = None) -> None:
        self.stopwatch = stopwatch
        self.home = home
        self.pastes = pastes
        self.steps: list[str] = []
        self.transcript: list[str] = []

    def follow_status(self) -> None:
        """Follow `status` until it calls the cluster healthy and asks for nothing more. Raises WrongTurn."""
        for _ in range(MAX_LOOKS):
            status = self._run_homelab("status")
            steps = list(list_steps(status.out))
            if not steps and HEALTHY.search(status.out):
                return
            if not steps:
                raise WrongTurn("`status` prints no step")

            for step in steps:
                self.take(step)
            self._wait(60)
        raise WrongTurn(f"`status` is not content after {MAX_LOOKS} rounds")

    def take(self, step: Step) -> None:
        """Make the edit, or run the command where it belongs. Raises WrongTurn."""
        if step.line == RECOVER:
            self._recover()
            return
        self.steps.append(step.line)
        program, *words = shlex.split(step.line)
        if SETTING.fullmatch(program) and not words:
            self.transcript.append(f".env: {step.line}")
            key, _, value = program.partition("=")
            self.home.set(**{key: value})
        elif program == "homelab":
            run = self._confirm_and_run(words)
            if run.exit_code and not (TWO_SERVERS in run.err and run.err.count("error:") == 1):
                raise WrongTurn(f"`{step.line}` has failed")
        elif program == "kubectl":
            self.transcript.append(f"$ {step.line}\n{run_kubectl(self.home.lab, step.line)}")
        elif program == "sleep":
            self._wait(int(words[0]))
        else:
            self._run_on_host(step)

    def _recover(self) -> None:
        """Read the steps, and paste them or run the command. Then do whatever it has left to the owner."""
        text = self._run_homelab("recover", "--dry-run").out
        if not self.pastes:
            # `restore` asks for the name of a server outside Proxmox, once a new block has taken that name.
            typed = "".join(f"{answer}\n" for answer in ("y", *self.home.lab.k3s_servers))
            with self.stopwatch.timing(self.home.lab) if self.stopwatch else nullcontext():
                run = self._run_homelab("recover", typed=typed)
            _, is_left, left = str(run.text).partition("only you can take")
            if run.exit_code and not is_left:
                raise WrongTurn(f"`{RECOVER}` has failed")
            if not is_left:
                self.steps.append(RECOVER)
            if not left.startswith(" this way"):  # that error repeats the dry run's steps, but wraps their lines
                text = left or str(run.out).partition("\nRecovered ")[2]
        for step in list_steps(text):
            self.take(step)

    def _confirm_and_run(self, words: list[str]) -> Run:
        if words[:1] == ["forget-cluster"]:  # --yes is not enough while a server may still be running
            asked = re.search(r"type (\w+):", self.home.laptop(*words, typed="\n").text)
            return self._run_homelab(*words, typed=f"{asked[1] if asked else 'y'}\n")
        return self._run_homelab(*words, *["--yes"] * (bool(words) and words[0] in ASKS_FIRST))

    def _run_homelab(self, *words: str, typed: str | None = None) -> Run:
        run = self.home.laptop(*words, typed=typed)
        self.transcript.append(f"$ homelab {' '.join(words)}\n{run.text}[exit {run.exit_code}]")
        return run

    def _run_on_host(self, step: Step) -> None:
        lab = self.home.lab
        line, host = step
        if login := re.match(r"ssh .*?root@(\S+) ", line):
            addresses = {lab.network.node(number): node.name for number, node in enumerate(lab.spec.nodes, start=1)}
            line, host = line[login.end() :], addresses.get(login[1], login[1].partition(".")[0])
        if not host:
            raise WrongTurn(f"`status` does not say where to run `{line}`")

        self.transcript.append(f"{host}# {line}")
        try:
            lab.shell(host, line)
        except (SeedFailed, KeyError) as error:
            raise WrongTurn(f"`{line}` has failed on {host}: {error}") from error

    def _wait(self, seconds: int) -> None:
        for _ in range(0, seconds, 5):
            self.home.clock.advance(5)
