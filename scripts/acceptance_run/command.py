"""The sequence of scripts/acceptance: read FILE, plan, ask, run the steps, and clean up."""

import os
import signal
from argparse import Namespace
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from acceptance_run import proxmox, settings
from acceptance_run.driver import Driver, Launch, launch_process
from acceptance_run.log import Log, open_log
from acceptance_run.options import PROGRAM, parse_arguments
from acceptance_run.plan import Plan, describe, make_plan
from acceptance_run.result import StepRunner, note
from acceptance_run.settings import UserSettings
from acceptance_run.story import Story
from acceptance_run.workspace import enter_workspace
from homelab.cli.run_history import logs_dir
from homelab.context.prompts import NO_TERMINAL, Prompter
from homelab.errors import CannotBegin, ConfigError, ExitCode, HomelabError, Problem, run_hint
from homelab.model.settings import Via
from homelab.report import Report
from homelab.runtime.clock import Clock, SystemClock, handle_termination_signals
from homelab.runtime.invocation import use_env_file
from homelab.runtime.keep_awake import keep_awake


def main(argv: Sequence[str], clock: Clock | None = None, launch: Launch = launch_process) -> int:
    """Run the test and return the exit code."""
    args = parse_arguments(argv)
    try:
        with handle_termination_signals(), _handle_hangup(), use_env_file(args.env):
            return _run(args, clock or SystemClock(), launch)
    except KeyboardInterrupt:
        note("Interrupted.")
        return ExitCode.INTERRUPTED
    except ConfigError as error:
        return Report().refuse(error)
    except HomelabError as error:
        Report().problem(error.problem)
        return error.exit_code
    except OSError as error:
        Report().problem(Problem("cannot use a local file", str(error), "Check its permissions and the free space."))
        return ExitCode.FAILED


def _run(args: Namespace, clock: Clock, launch: Launch) -> int:
    user = None if args.clean_up else settings.read(args.env, Via(args.via), args.host, os.environ)
    if user and not (args.yes or Prompter(Report()).can_confirm):
        raise CannotBegin("nothing was created", NO_TERMINAL, "Add --yes to proceed without confirmation.")
    with enter_workspace(clock.now()) as workspace, open_log() as log, keep_awake():
        try:
            return _run_in_workspace(Driver(workspace, log, clock, launch), user, args)
        except HomelabError as error:
            _explain([error], log)
            return error.exit_code
        finally:
            log.include(sorted(logs_dir().glob("*.log")))  # homelab's own logs end with the workspace
            if workspace.needs_cleanup:
                left = f"The VMs in {workspace.env_file}, their backups or image may remain. To delete them, run:"
                note(run_hint(left, f"{PROGRAM} --clean-up"))


def _run_in_workspace(driver: Driver, user: UserSettings | None, args: Namespace) -> int:
    if driver.workspace.needs_cleanup:
        note("Deleting what an earlier test has left.")
        _clean_up(driver)
    if user is None:
        note("Nothing of an earlier test is left.")
        return ExitCode.OK
    note("Checking the host and the settings.")
    plan = make_plan(driver, user, args)
    note("\n".join(["", *describe(plan), ""]))
    if not (args.yes or Prompter(Report()).agreed((), "Start the test?")):
        note("Nothing was created.")
        return ExitCode.FAILED
    return _carry_out(driver, plan)


def _carry_out(driver: Driver, plan: Plan) -> int:
    """Run the steps until one fails, clean up, and print the result."""
    note(f"Each step is listed when it ends, which can take several minutes. To follow it: tail -f {driver.log.path}\n")
    started_at = driver.clock.now()
    story = Story(driver, plan)
    runner = StepRunner(driver.clock, driver.log)
    try:
        driver.workspace.mark_started()
        for title, step in story.list_steps():
            if not runner.run(title, step):
                break
        if runner.exit_code is ExitCode.FAILED:
            story.log_evidence()
    finally:
        runner.run("Clean up", partial(_clean_up, driver))
    warnings = driver.log.list_warnings()
    runner.conclude(story.versions, driver.clock.now() - started_at, len(warnings))
    if warnings or runner.errors:
        note("\n".join(["\nThe rest is not part of the result, and may have addresses and host names.", *warnings]))
        _explain(runner.errors.values(), driver.log)
    return runner.exit_code


def _clean_up(driver: Driver) -> None:
    proxmox.change(driver, "cleaning up", partial(proxmox.delete_leftovers, driver.workspace))
    driver.workspace.mark_clean()


def _explain(errors: Iterable[BaseException], log: Log) -> None:
    for error in errors:
        if isinstance(error, HomelabError):
            Report().problem(error.problem)
        elif isinstance(error, Exception):
            Report().problem(Problem("the test itself has failed", repr(error), "Please report this, with the log."))
    note(f"The full log is in {log.path}")


@contextmanager
def _handle_hangup() -> Iterator[None]:
    """Treat a closed terminal like Ctrl-C, unless the test was started with nohup."""
    previous = signal.getsignal(signal.SIGHUP)
    if previous is not signal.SIG_IGN:
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGHUP, previous)
