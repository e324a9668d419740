"""The parser that each command declares its arguments on, and the options that several commands share."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Collection, Iterable, Sequence
from difflib import get_close_matches
from functools import partial
from pathlib import Path

from homelab.cli.command_table import COMMANDS
from homelab.model.settings import RequestByName, Via
from homelab.runtime.invocation import program_command, version

VM_NAME_HELP = "the VM, by its node, its name or its VMID"
SKIP_SETUP_SCRIPT_HELP = "do not run VM_SETUP_SCRIPT on a new OS"
STDOUT = Path("/dev/stdout")
"""What `--output -` means."""

RUN_EXIT_CODES = """\
exit codes:
  0    every node is as wanted, or differs by choice
  1    no configured node has its VM running, or the run could not go on
  2    the configuration or the command line is wrong
  3    partly done: at least one VM runs, and the report says what is left
  4    another run is going on
  130  interrupted"""
CHECK_EXIT_CODES = "exit codes: 0 nothing is amiss, 1 something is, 2 wrong usage or .env"
TASK_EXIT_CODES = "exit codes: 0 done, 1 failed, 2 wrong usage or .env"

RUN_OPTIONS = ("--node", "--replace", "--force-replace", "--allow-data-loss", "--skip-setup-script", "--cron")
"""The shared options that both `run` and `plan` list."""

_ONLY_FOR_A_RUN = "{option} is for a run: it makes no sense with the command {command}"
_MISPLACED = {
    "--dry-run": _ONLY_FOR_A_RUN,
    "--cron": _ONLY_FOR_A_RUN,
    "--replace": _ONLY_FOR_A_RUN,
    "--force-replace": _ONLY_FOR_A_RUN,
    "--allow-data-loss": _ONLY_FOR_A_RUN,
    "--yes": "--yes is for the command forget-cluster",
    "--node": "{command} is about all nodes: it makes no sense with --node",
    "--output": "--output is for the command kubeconfig",
    "--skip-setup-script": "--skip-setup-script has no effect on {command}, which installs no OS",
}
"""The error for each shared option that is given to a command that does not take it."""


class CommandParser(argparse.ArgumentParser):
    """The parser of one command. Its result always has `env`, `via`, `json`, `quiet` and `verbose`."""

    def __init__(self, command: str, prog: str) -> None:
        super().__init__(prog=prog)
        self.command = command
        self.parse_argv: Callable[[Sequence[str]], argparse.Namespace] = self.parse_args
        """Parses the command line, without the command's name. A command may replace it."""
        self.set_defaults(env=None, via=Via.AUTO.value, json=False, quiet=False, verbose=False)

    @property
    def options(self) -> list[str]:
        return [option for action in self._actions for option in action.option_strings]


def add_connection_options(parser: argparse.ArgumentParser) -> None:
    """Add --env, --verbose and --via, which every command that connects to Proxmox has."""
    parser.add_argument("--env", type=parse_path, metavar="FILE", help="read this file instead of .env")
    parser.add_argument("-v", "--verbose", action="store_true", help="show each request and command on stderr")
    parser.add_argument(
        "--via",
        choices=[via.value for via in Via],
        default=Via.AUTO.value,
        help="API, SSH, or the API with SSH as fallback",
    )


def add_shared_options(
    parser: CommandParser, *listed: str, hidden: Collection[str] = (), takes_names: bool = False
) -> None:
    """Add the options of `run` and the commands that resemble it. Set `parser.description` first.

    The command takes --json, --quiet, --verbose, --env, --via and the options in `listed` and `hidden`. The other
    shared options are parsed too, so that the error can say which command they belong to. With `takes_names`, a
    positional NAME means --node NAME.
    """
    parser.prog = program_command()
    parser.usage = f"%(prog)s {parser.command} [-h] [OPTIONS]"
    if takes_names:
        parser.usage += " [NAME ...]"
        parser.description = f"{parser.description}\n\nNAME is a node, or the name or VMID of its VM; default: all."
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.allow_abbrev = False
    parser.parse_argv = partial(_parse_shared_options, parser, accepted={*listed, *hidden}, takes_names=takes_names)

    def help_for(option: str, text: str) -> str:
        return text if option in listed else argparse.SUPPRESS

    add = parser.add_argument
    add("--version", action=_ShowVersion, nargs=0, help=argparse.SUPPRESS)
    for option, text in (
        ("--node", "work on this node only; repeatable"),
        ("--replace", "give this VM a new system disk, whatever its state"),
        ("--force-replace", "also if it is tagged homelab-keep or its disk is lost"),
        ("--allow-data-loss", "also if volumes of k3s exist only on its system disk"),
    ):
        add(option, action="append", default=[], metavar="NAME", help=help_for(option, text))
    for option, text in (
        ("--dry-run", "show what would be done and change nothing"),
        ("--skip-setup-script", SKIP_SETUP_SCRIPT_HELP),
        ("--yes", "do not ask"),
    ):
        add(option, action="store_true", help=help_for(option, text))
    add(
        "--output",
        type=_parse_output_path,
        metavar="FILE",
        help=help_for("--output", "write only this file; - for stdout"),
    )
    add("--json", action="store_true", help="write the result to stdout as JSON")
    verbosity = parser.add_mutually_exclusive_group()
    unattended = "unattended run: start VMs before replacing them, print only what is new"
    verbosity.add_argument("--cron", action="store_true", help=help_for("--cron", unattended))
    verbosity.add_argument("--quiet", action="store_true", help="show only warnings, errors and what failed")
    verbosity.add_argument("-v", "--verbose", action="store_true", help="show each request and command on stderr")
    add("--env", type=parse_path, metavar="FILE", help="read this file instead of searching for .env")
    add(
        "--via",
        choices=[via.value for via in Via],
        default=Via.AUTO.value,
        help="reach Proxmox by its API with SSH as fallback (auto), or by only one of them; finding a new VM with "
        "DHCP needs SSH to the nodes in any case",
    )


def read_request(args: argparse.Namespace) -> RequestByName:
    """Return what the shared options ask for."""
    return RequestByName(
        nodes=tuple(args.node),
        replaced=tuple(args.replace),
        forced=tuple(args.force_replace),
        is_unattended=args.cron,
        data_loss=tuple(args.allow_data_loss),
        skips_setup_script=args.skip_setup_script,
    )


def _parse_shared_options(
    parser: CommandParser, argv: Sequence[str], *, accepted: Collection[str], takes_names: bool
) -> argparse.Namespace:
    """Parse the arguments. Raise SystemExit for options that conflict or that the command does not take."""
    args, rest = parser.parse_known_args(argv)
    names = [word for word in rest if word != "--"]
    if unknown := next((word for word in names if word.startswith("-")), ""):
        guess = suggest_similar(unknown.partition("=")[0], parser.options)
        parser.error(f"unrecognized arguments: {' '.join(names)}{guess and '; '}{guess}")
    if names and (not takes_names or any(word in COMMANDS for word in names)):
        parser.error(f"unrecognized arguments: {' '.join(names)}")
    args.node = [*args.node, *names]
    for option, message in _MISPLACED.items():
        if option not in accepted and getattr(args, option.removeprefix("--").replace("-", "_")):
            parser.error(message.format(option=option, command=parser.command))
    if args.output == STDOUT and args.json:
        parser.error("--output - and --json both write to stdout")
    if args.cron and (args.replace or args.force_replace or args.allow_data_loss):
        parser.error("--replace, --force-replace and --allow-data-loss are for runs by hand: not allowed with --cron")
    return args


def suggest_similar(word: str, known: Iterable[str]) -> str:
    """Return a question such as `did you mean status?`, or an empty string if nothing is similar."""
    matches = [name for name in known if name.startswith(word)] or get_close_matches(word.lower(), list(known), 1)
    return f"did you mean {' or '.join(matches)}?" if word and matches else ""


def parse_path(text: str) -> Path:
    """Convert an argument to a path. Expand ~, because the shell does not do so in --option=~/FILE."""
    try:
        return Path(text).expanduser()
    except RuntimeError:  # an unknown user
        return Path(text)


def _parse_output_path(text: str) -> Path:
    return STDOUT if text == "-" else parse_path(text)


class _ShowVersion(argparse.Action):
    """Prints the version. Unlike argparse's action it looks it up lazily, which halves the time that --help takes."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        sys.stdout.write(f"homelab {version()}\n")
        parser.exit()
