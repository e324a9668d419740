"""How commands with a command line of their own begin, ask, and end."""

from __future__ import annotations

import sys
from argparse import Namespace
from collections.abc import Callable

from homelab import config, context
from homelab.config.node_names import needs_vmids
from homelab.context import Context
from homelab.errors import CannotBegin, HomelabError
from homelab.model.settings import Config, RequestByName, Via
from homelab.report import Report
from homelab.runtime.clock import Clock, SystemClock, ended_like_ctrl_c
from homelab.runtime.invocation import reading

NO_TERMINAL = "there is no terminal to ask on"
Ask = Callable[[str], str]
"""Shows a question, and returns what was typed, as `input` does."""


def exit_code_of(parse: Callable[[], Namespace], work: Callable[[Namespace, Report], int]) -> int:
    """Parse the command line and do the work. Wrong usage, and errors that end the work, are reported."""
    try:
        given = parse()
    except SystemExit as usage:
        return int(usage.code or 0)
    report = Report(is_json=getattr(given, "json", False), is_verbose=getattr(given, "verbose", False))

    def work_with_env() -> int:
        with reading(given.env):  # commands that are shown name the same file
            return work(given, report)

    return report.exit_code_of(work_with_env)


def exit_code_with_vms(
    parse: Callable[[], Namespace],
    work: Callable[[Context, Namespace], int],
    clock: Clock | None,
    request: Callable[[Namespace], RequestByName] = lambda _: RequestByName(),
) -> int:
    """The same for work on Proxmox: with the settings, connections and state of a run that is asked for `request`.

    With --dry-run, nothing is changed.
    """

    def open_and_work(given: Namespace, report: Report) -> int:
        via = Via(given.via)
        ticking = clock or SystemClock()
        settings = with_request(config.load(given.env, via), request(given), via, report, ticking)
        is_dry_run = getattr(given, "dry_run", False)
        with ended_like_ctrl_c(), context.opened(settings, via, report, ticking, is_dry_run=is_dry_run) as opened:
            return work(opened, given)

    return exit_code_of(parse, open_and_work)


def with_request(settings: Config, by_name: RequestByName, via: Via, report: Report, clock: Clock) -> Config:
    """As config.with_request; Proxmox is asked first, but only if a VM is named by its VMID."""
    if not needs_vmids(settings, by_name):
        return config.with_request(settings, by_name)
    from homelab.cli.vm_names import with_vmids_looked_up

    return with_vmids_looked_up(settings, by_name, via, report, clock)


def can_ask(ask: Ask | None) -> bool:
    """Is there a terminal, or a caller who answers?"""
    return ask is not None or (sys.stdin is not None and sys.stdin.isatty())


def typed(question: str, ask: Ask | None, nobody: HomelabError) -> str:
    """What the user types, without blanks around it; empty at the end of input. Without a terminal, raises `nobody`."""
    if not can_ask(ask):
        raise nobody
    try:
        return (ask or input)(question).strip()
    except EOFError:
        return ""


def agrees(question: str, ask: Ask | None) -> bool:
    """Does the user type y or yes? Raises CannotBegin without a terminal."""
    nobody = CannotBegin("nothing was changed", f"{NO_TERMINAL}: {question}", "add --yes to do it without a question")
    return typed(f"{question} [y/N] ", ask, nobody).lower() in ("y", "yes")
