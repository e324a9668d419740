"""The entry point: parses the command line, runs the chosen command and returns its exit code."""

from __future__ import annotations

import sys

from homelab.runtime import process

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path
    from typing import NoReturn

    from homelab.report import Report
    from homelab.runtime.clock import Clock


def main(argv: Sequence[str] | None = None, *, clock: Clock | None = None) -> int:
    """Run once; returns the exit code (see errors.ExitCode). `argv` is by default that of the process.

    Everything is imported where it is needed: for --help little is, and Ctrl-C ends the process meanwhile.
    """
    from homelab.cli import parser
    from homelab.runtime import invocation

    words = parser.in_plain_form(sys.argv[1:] if argv is None else argv)
    if (at := parser.place_of_own_command(words)) is not None:
        from homelab.cli.commands import module

        name = words.pop(at)
        return int(module(name).main(words, clock=clock, prog=f"{invocation.as_called()} {name}"))
    try:
        options = parser.parse_arguments(words)
    except SystemExit as usage:
        return int(usage.code or 0)
    from homelab import config, context
    from homelab.cli import commands, common
    from homelab.report import Report
    from homelab.runtime.clock import SystemClock, ended_like_ctrl_c

    is_cron = options.request.is_unattended and not options.is_dry_run
    report = Report(options.is_json, options.is_quiet, options.is_verbose, options.is_dry_run, is_cron)
    clock = clock or SystemClock()
    is_offline = False

    def work() -> int:
        nonlocal is_offline
        settings = config.load(options.env_file, options.via)
        with invocation.reading(options.env_file), ended_like_ctrl_c():
            settings = common.with_request(settings, options.request, options.via, report, clock)
            if options.command:
                return int(commands.module(options.command).run(settings, options.via, report, clock))
            if is_cron:
                from homelab.clients.proxmox import offline

                if is_offline := offline.stays_offline(settings, clock):
                    report.news = lambda _notices, _examined: ()  # only --json and the exit code say it
                    raise offline.error()
            from homelab.cli.commands.run.command import run

            with context.opened(settings, options.via, report, clock, is_dry_run=options.is_dry_run) as opened:
                return run(opened)

    code = report.exit_code_of(work)
    if is_cron and not is_offline:
        tell_end(options.env_file, report, code, clock.now())
    return code


def tell_end(env_file: Path | None, report: Report, code: int, now: float) -> None:
    """Tell those that PING_URL and NOTIFY_URL name how an unattended run ended, also one with a wrong `.env`."""
    from homelab import config
    from homelab.context import lifecycle
    from homelab.report import notifications
    from homelab.runtime import invocation

    end = notifications.End(code, report.printed, report.in_full())
    folder = lifecycle.state_root() / "messages"
    with invocation.reading(env_file):
        for problem in notifications.send(config.messages(env_file), end, folder, config.file_id(env_file), now):
            report.problem(problem, "warning")


def start() -> NoReturn:
    """The command `homelab`."""
    process.begin()
    process.end(main())
