"""`homelab schedule`: has this machine run homelab every 30 minutes, once for each `.env`.

It uses a systemd user timer or else cron; on macOS a launch daemon.
"""

from __future__ import annotations

import argparse
import os
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from homelab import config
from homelab.cli.commands.schedule import crontab, launchd, systemd
from homelab.cli.commands.schedule.command_line import PASSED_ON, Call, scheduled_call
from homelab.cli.commands.schedule.entries import NAME_THE_FILE, Entry
from homelab.cli.common import App
from homelab.cli.options import CommandParser, path
from homelab.clients.ssh.private_keys import login_keys, opens_without_passphrase
from homelab.config.env_file import file_to_read, is_known, read
from homelab.config.files import as_typed
from homelab.config.loader import expanded
from homelab.errors import ExitCode, HomelabError, Problem
from homelab.model.settings import Config, MessageConfig, Via
from homelab.report import Report, notifications
from homelab.runtime.invocation import command, is_on_macos


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = (
        "Run homelab --cron every 30 minutes: by a systemd user timer, by cron where there is none, "
        "or on macOS by a launch daemon. Each .env has a schedule of its own."
    )
    what = parser.add_mutually_exclusive_group()
    what.add_argument("--show", action="store_true", help="only say whether it is scheduled, and when it runs next")
    what.add_argument("--off", action="store_true", help="remove what this command has installed for this .env")
    parser.add_argument("--env", type=path, metavar="FILE", help="scheduled runs read this file instead of .env")
    parser.add_argument(
        "--via", choices=[via.value for via in Via], default=Via.AUTO.value, help="how scheduled runs reach Proxmox"
    )


def run(args: argparse.Namespace, app: App) -> int:
    """Install, show or remove the schedule.

    Return 0 on success, 1 if homelab is not scheduled or something failed, and 3 if root has yet to install the
    launch daemon.
    """
    report = app.report
    env_file = file_to_read(args.env, os.environ)
    if args.off:
        code = remove(env_file, report)
    elif args.show or install(env_file, app.via, report):
        code = show(env_file, report)
    else:
        code = ExitCode.PARTLY
    for other in _for_other_files(env_file, "--show"):
        report.say(f"Another .env has its own schedule: {other}")
    return code


def is_scheduled(env_file: Path | None) -> bool:
    """Do scheduled runs on this machine read this `.env`, or may they? Raises HomelabError."""
    return bool(_may_read(_entries(), env_file))


def _entries() -> list[Entry]:
    return [*systemd.entries(), *crontab.entries(), *launchd.entries()]


def _may_read(entries: Sequence[Entry], env_file: Path | None) -> list[Entry]:
    return [one for one in entries if one.may_read(env_file)]


def _for_other_files(env_file: Path | None, option: str) -> list[str]:
    """The command `schedule OPTION` for each other `.env` that has a schedule."""
    others = dict.fromkeys(one.env_file for one in _entries() if one.env_file and not one.reads(env_file))
    return [command("--env", as_typed(other), "schedule", option) for other in others]


def install(env_file: Path | None, via: Via, report: Report) -> bool:
    """Schedule runs with this `.env`, or take over the schedule that it has. False if root has to finish that."""
    settings = _settings_of_scheduled_runs(env_file, via, report)
    assert env_file is not None  # nothing else can have named the nodes
    call = scheduled_call(env_file, via)
    keys = _keys_of_scheduled_runs(settings, report)
    if _may_read(crontab.entries(), env_file):
        crontab.install(call, env_file)
    elif is_on_macos():
        return _prepare_daemon(call, env_file, keys, report)
    elif _may_read(systemd.entries(), env_file) or systemd.is_available():
        systemd.install(call, env_file)
    elif crontab.is_available():
        crontab.install(call, env_file)
    else:
        cure = f"have another program run this every 30 minutes: {shlex.join(call.words)}"
        raise HomelabError("nothing can be scheduled here", "there is neither a systemd user manager nor cron", cure)
    return True


def _settings_of_scheduled_runs(env_file: Path | None, via: Via, report: Report) -> Config:
    """Those without this shell's variables; warns of each that `.env` does not have with the same value."""
    of_shell = {name for name in os.environ if is_known(name) and name not in PASSED_ON}
    environment = {name: text for name, text in os.environ.items() if name not in of_shell}
    in_file = expanded(read(env_file).lines, environment) if env_file else {}
    if lost := sorted(name for name in of_shell if os.environ[name].strip() != in_file.get(name, "").strip()):
        report.warn(f"scheduled runs read only .env, not this shell's {', '.join(lost)}")
    return config.load(env_file, via, environment)


def _keys_of_scheduled_runs(settings: Config, report: Report) -> list[Path]:
    """The SSH keys that work without an agent; warns if only other ones are there."""
    offered = login_keys(settings.guest.user, None, settings.ssh.key_path)
    usable = [key for key in offered.files if opens_without_passphrase(key)]
    if not usable and (offered.files or offered.public):
        cure = (
            "ssh-keygen -t ed25519 -N '' -f ~/.ssh/homelab; ssh-copy-id -f -i ~/.ssh/homelab to each node and VM; "
            "then set SSH_KEY_PATH=~/.ssh/homelab in .env"
        )
        why = "they have no SSH agent, and there is no key without a passphrase"
        report.problem(Problem("scheduled runs cannot log in over SSH", why, cure), "warning")
    return usable


def _prepare_daemon(call: Call, env_file: Path, keys: Sequence[Path], report: Report) -> bool:
    """Show the commands that install the launch daemon; True if it is installed already."""
    if guarded := launchd.guarded([Path(call.words[0]), env_file, *keys]):
        why = "macOS keeps daemons out of Desktop, Documents, Downloads and cloud folders"
        cure = f"move it to another folder, such as ~/.config/homelab; then {command('schedule')}"
        raise HomelabError(f"scheduled runs could not read {guarded[0]}", why, cure)
    commands = launchd.prepare(call, env_file)
    if commands:
        report.say("A launch daemon is prepared, which runs homelab as you every 30 minutes. Only root can install it:")
        for line in (*commands, command("schedule --show")):
            report.say(f"  {line}")
    return not commands


def show(env_file: Path | None, report: Report) -> int:
    """Say when homelab runs with this `.env`, how to see the last run, and who is notified."""
    timers = _may_read(systemd.entries(), env_file)
    daemons = _may_read(launchd.entries(), env_file)
    in_crontab = _may_read(crontab.entries(), env_file)
    texts = [
        *map(systemd.description, timers),
        *map(launchd.description, daemons),
        *map(crontab.description, in_crontab),
    ]
    lines = [line for text in texts for line in text]
    if not lines:
        report.say(f"homelab is not scheduled; to run it every 30 minutes: {command('schedule')}")
        return ExitCode.FAILED
    logs = [] if in_crontab else [*map(systemd.log_command, timers), *map(launchd.log_command, daemons)]
    receivers = config.messages(env_file)
    for line in (*lines, *notifications.described(receivers), *missing_receivers(receivers, logs)):
        report.say(line)
    return ExitCode.OK


def missing_receivers(receivers: MessageConfig, logs: Sequence[str]) -> Iterator[str]:
    """What nobody is notified of, and the setting that changes it. `logs` show what runs print; cron mails it."""
    if not receivers.notify_url and logs:
        yield f"Nobody is notified of what is new: set NOTIFY_URL in .env, or read {logs[0]}"
    elif not receivers.notify_url:
        yield "What is new is mailed to you by cron; without a mailer on this machine, set NOTIFY_URL in .env"
    if not receivers.ping_url:
        yield "Nobody is notified if runs stop: set PING_URL in .env"


def remove(env_file: Path | None, report: Report) -> int:
    """Remove what install() made for this `.env`; returns 1 if runs remain that only the user or root can end."""
    has_removed = [systemd.remove(env_file), crontab.remove(env_file)]
    if problems := list(_remaining(env_file)):
        for problem in problems:
            report.problem(problem)
        return ExitCode.FAILED
    report.say("homelab is no longer scheduled" if any(has_removed) else "homelab is not scheduled: nothing to remove")
    return ExitCode.OK


def _remaining(env_file: Path | None) -> Iterator[Problem]:
    for line in _may_read(crontab.entries(), env_file):
        cure = "remove this line of yours: crontab -e" + ("" if line.env_file else f"; {NAME_THE_FILE}")
        yield Problem("your crontab still runs homelab", line.name, cure)
    for daemon in _may_read(launchd.entries(), env_file):
        yield Problem("a launch daemon still runs homelab", "only root can remove it", launchd.removal(daemon))
    for unit in _may_read(systemd.entries(), env_file):
        yield Problem(f"{unit.name}.service may still run homelab", "", systemd.removal(unit.name))
    if env_file is None and (cure := "; or ".join(_for_other_files(None, "--off"))):
        yield Problem("nothing was removed", "there is no .env here that says which schedule is meant", cure)
