"""Two rules for a home whose schedule runs on another machine than the owner's laptop.

1. `status` and `doctor` report the same problems, wherever the schedule runs.
2. Every command in a notification works on the laptop.

Each check returns its violations, and runs only commands that change nothing.
"""

import json
import re
import shlex
from collections.abc import Callable

from homelab.assessment.open_problems import NEED_RECORDS
from support.quick_start import QuickStart
from support.scenarios.harness import Run

Computer = Callable[[str], tuple[int, str]]
"""Runs homelab with these arguments, and returns its exit code and output."""

REPORTS = ("status", "doctor")
READ_ONLY = ("plan", "logs", "help", "schedule --show", "backup --list")
WITHOUT_DRY_RUN = ("schedule", "kubeconfig", "trust", "ssh", "notify", "init")
USAGE_ERROR = 2
OTHER_RUN = "other-run cluster"
"""The lock of a killed command. The laptop knows more then, because it has the record of that work."""
CLAIM = "another run is creating it"
"""The same for the claim that a killed command has left in a VM's notes. Only its own machine knows that it is over."""
STOP_THE_CLUSTER = {"unfinished rollback", "unfinished restore"}
"""The laptop names only such a cause, wherever the schedule runs. The other machine sees just its symptoms."""
OVERDUE = "schedule-overdue schedule"
"""A schedule that has stopped running passes on no problems, because they may be out of date."""
DISABLED = re.compile(r"Set NODE_ENABLED_\d+=1 in \.env first")
"""The owner has disabled the VM on the laptop, and no command has sent that edit to the schedule yet."""
WITH_SCHEDULE_PATH = re.compile(r"\b(?:homelab|ssh|kubectl) .*/homelab-schedule-.*[^.\n]$", re.MULTILINE)
COMMAND = re.compile(r"(?:^ *|[.:] |`)(homelab(?: [^`\n]*[^`\n.:])?)(?:`|$)", re.MULTILINE)
"""A sentence can also begin with "homelab", but it ends with a full stop or a colon."""


def read_problems(computer: Computer, command: str) -> set[str]:
    """Return the kind and subject of each problem in one of REPORTS. The wording may differ between machines."""
    _, text = computer(f"{command} --json")
    report, _ = json.JSONDecoder().raw_decode(text, re.search(r"^\{", text, re.MULTILINE).start())
    problems = {f"{one['kind']} {one['subject']}" for one in report.get("health", ())}
    causes = (one for one in report.get("causes", ()) if CLAIM not in one["what"])
    problems |= {f"{one['kind']} {subject}" for one in causes for subject in one["subjects"]}
    return problems if report.get("is_healthy") else {*problems, "not healthy"}


def list_hidden_problems(laptop: Computer, scheduler: Computer) -> list[str]:
    """Return the problems that are reported on the schedule's own machine, but not on the laptop."""
    problems = read_problems(scheduler, "status")
    if not problems or OTHER_RUN in problems:
        return []
    hidden = []
    for command in REPORTS:
        reported = read_problems(laptop, command)
        if reported & STOP_THE_CLUSTER:
            continue
        if OVERDUE in reported:
            reported |= set(filter(_needs_records, problems))
        if missing := problems - reported:
            missing &= read_problems(scheduler, command)  # a problem may have ended while the laptop looked
            hidden += [f"{command}: {problem}" for problem in sorted(missing)]
    return hidden


def _needs_records(problem: str) -> bool:
    return any(problem.startswith(f"{kind.value} ") for kind in NEED_RECORDS)


def list_broken_commands(notification: str, laptop: Computer, scheduler: Computer) -> list[str]:
    """Return the commands that name the schedule's files, are invalid, or work only on the schedule's machine.

    A command that fails on both machines may be meant for later, such as for the return of a dead host.
    """
    broken = [f"`{line}` names a file of the schedule" for line in WITH_SCHEDULE_PATH.findall(notification)]
    for line in dict.fromkeys(COMMAND.findall(notification)):
        arguments = line.removeprefix("homelab").strip()
        if not arguments.startswith(REPORTS):  # they fail whenever there is a problem to report
            trial = _make_harmless(arguments)
            exit_code, text = laptop(trial)
            if exit_code == USAGE_ERROR or (exit_code and not DISABLED.search(text) and scheduler(trial)[0] == 0):
                broken.append(f"`homelab {trial}` exits with {exit_code} on the laptop:\n{text}")
    return broken


def _make_harmless(arguments: str) -> str:
    if arguments.startswith(READ_ONLY):
        return arguments
    if arguments.startswith(WITHOUT_DRY_RUN) or "NAME" in arguments.split():  # the owner chooses that VM
        return f"{arguments.split(maxsplit=1)[0]} --help"
    return f"{arguments} --dry-run".strip()


def as_computer(run: Callable[..., Run]) -> Computer:
    """Adapt a function that takes each word as an argument, such as `QuickStart.laptop`."""

    def run_line(line: str) -> tuple[int, str]:
        ended = run(*shlex.split(line))
        return ended.exit_code, ended.text

    return run_line


def list_computers(home: QuickStart, host: str = "pve1") -> tuple[Computer, Computer]:
    """Return the laptop, and the host that has its schedule."""
    machine = home.machines[host]
    return as_computer(home.laptop), as_computer(lambda *words: machine.homelab(machine.root, list(words)))
