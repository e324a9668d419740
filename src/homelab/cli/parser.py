"""The command line: arguments -> Options."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

from homelab.cli import help
from homelab.model.settings import RequestByName, Via
from homelab.runtime.invocation import as_called, version

RUN = "run"
HELP = "help"
SSH = "ssh"
FORGET_CLUSTER = "forget-cluster"
CREATE_CLUSTER = "create-cluster"
KUBECONFIG = "kubeconfig"
DELETE_VM = "delete-vm"
DESTROY = "destroy"
UNDO = "undo"
DATA_DISK = "data-disk"
NOTIFY = "notify"
SCHEDULE = "schedule"
UPGRADE = "upgrade"
RENEW = "renew"
BACKUP = "backup"
RESTORE = "restore"
DEMO = "demo"
PLAN = "plan"
INIT = "init"
WITH_OWN_OPTIONS = (
    INIT,
    UNDO,
    DATA_DISK,
    UPGRADE,
    RENEW,
    BACKUP,
    RESTORE,
    SCHEDULE,
    NOTIFY,
    DELETE_VM,
    DESTROY,
    DEMO,
    SSH,
)
"""Commands that read their own command line: there is no `.env` yet, or a script has the same one."""
COMMANDS = (*help.PAGES, *WITH_OWN_OPTIONS)
"""RUN, PLAN as another name for --dry-run, and the modules under homelab.cli.commands."""
PLANNED = (UPGRADE, RENEW, BACKUP)
"""Those for which `plan COMMAND` is another name for `COMMAND --dry-run`."""
VM_NAME = "the VM, by its node, its name or its VMID"
SKIP_SETUP_SCRIPT = "do not run VM_SETUP_SCRIPT on a new OS"
STDOUT = Path("/dev/stdout")
"""What `--output -` means."""

_WITH_NAMES = (RUN, PLAN, "status", "doctor", "trust")
"""Commands after which NAME means --node NAME."""
_WITH_VALUE = ("--env", "--via", "--output", "--node", "--replace", "--force-replace", "--allow-data-loss")
"""Options whose value may look like a command, as a node called demo does."""
_OF_A_RUN = ("--dry-run", "--cron", "--replace", "--force-replace", "--allow-data-loss")
"""Options that say how a run is to go on: no other command takes them."""


class Options(NamedTuple):
    """What the command line asks for. `command` is one of COMMANDS; empty: a run."""

    env_file: Path | None
    via: Via
    is_dry_run: bool
    is_json: bool
    is_verbose: bool
    is_quiet: bool
    request: RequestByName = RequestByName()
    command: str = ""


def parse_arguments(arguments: Sequence[str] | None = None) -> Options:
    """The options in `arguments` (default: those of the process).

    Raises SystemExit as argparse does: 0 after --help, 2 on wrong usage.
    """
    words = list(sys.argv[1:] if arguments is None else arguments)
    at = _place_of_command(words)
    command = "" if at is None else words.pop(at)
    parser = _Parser(command if command in help.PAGES else "")
    if command in WITH_OWN_OPTIONS:
        parser.error(f"{command} has options of its own: {command} --help")
    if at is not None and command not in COMMANDS:
        parser.error(f"{command} is not a command; {_guess(command, COMMANDS) or '--help lists them'}")
    given, rest = parser.parse_known_args(words)
    given.node += _names_in([word for word in rest if word != "--"], command, parser)
    given.dry_run |= command == PLAN
    given.command = "" if command in (RUN, PLAN) else command
    if given.command:
        _refuse_options_of_a_run(parser, given)
    if given.yes and given.command != FORGET_CLUSTER:
        parser.error(f"--yes is for the command {FORGET_CLUSTER}")
    if given.node and given.command == FORGET_CLUSTER:
        parser.error(f"{FORGET_CLUSTER} is about all nodes: it makes no sense with --node")
    if given.output and given.command != KUBECONFIG:
        parser.error(f"--output is for the command {KUBECONFIG}")
    if given.skip_setup_script and given.command not in ("", CREATE_CLUSTER):
        parser.error(f"--skip-setup-script has no effect on {given.command}, which installs no OS")
    if given.output == STDOUT and given.json:
        parser.error("--output - and --json both write to stdout")
    if given.cron and (given.replace or given.force_replace or given.allow_data_loss):
        parser.error("--replace, --force-replace and --allow-data-loss are for runs by hand: not allowed with --cron")
    return Options(
        env_file=given.env,
        via=Via(given.via),
        is_dry_run=given.dry_run,
        is_json=given.json,
        is_verbose=given.verbose,
        is_quiet=given.quiet,
        request=RequestByName(
            tuple(given.node),
            tuple(given.replace),
            tuple(given.force_replace),
            is_unattended=given.cron,
            data_loss=tuple(given.allow_data_loss),
            is_confirmed=given.yes,
            output=given.output,
            skips_setup_script=given.skip_setup_script,
        ),
        command=given.command,
    )


def in_plain_form(arguments: Sequence[str]) -> list[str]:
    """`renew --dry-run` for `plan renew`, `status --help` for `help status`, and all other words as they are."""
    words = list(arguments)
    at = _place_of_command(arguments)
    if at is None:
        return words
    before = words[:at]
    command = words[at]
    following = words[at + 1 : at + 2]
    rest = words[at + 2 :]
    if command == HELP:
        return [*following, "--help"]
    if command == PLAN and following and following[0] in PLANNED:
        return [*before, *following, "--dry-run", *rest]
    return words


def place_of_own_command(words: Sequence[str]) -> int | None:
    """Where the command stands, if it is one of WITH_OWN_OPTIONS."""
    at = _place_of_command(words)
    return at if at is not None and words[at] in WITH_OWN_OPTIONS else None


def _place_of_command(words: Sequence[str]) -> int | None:
    """Where the first word stands that is neither an option nor its value."""
    pairs = enumerate(zip(("", *words), words, strict=False))
    return next((at for at, (before, word) in pairs if not word.startswith("-") and before not in _WITH_VALUE), None)


def _names_in(rest: Sequence[str], command: str, parser: _Parser) -> Sequence[str]:
    """The words that no option took, if they can be names of nodes or VMs. Raises SystemExit."""
    if option := next((word for word in rest if word.startswith("-")), ""):
        guess = _guess(option.partition("=")[0], parser.options)
        parser.error(f"unrecognized arguments: {' '.join(rest)}{guess and '; '}{guess}")
    if rest and (command not in _WITH_NAMES or any(word in COMMANDS for word in rest)):
        parser.error(f"unrecognized arguments: {' '.join(rest)}")
    return rest


def _guess(word: str, known: Iterable[str]) -> str:
    """A question such as `did you mean status?`; empty if nothing is similar."""
    from difflib import get_close_matches

    close = [one for one in known if one.startswith(word)] or get_close_matches(word.lower(), list(known), 1)
    return f"did you mean {' or '.join(close)}?" if word and close else ""


def _refuse_options_of_a_run(parser: argparse.ArgumentParser, given: argparse.Namespace) -> None:
    for option in _OF_A_RUN:
        if getattr(given, option.removeprefix("--").replace("-", "_")):
            parser.error(f"{option} is for a run: it makes no sense with the command {given.command}")


class _ShowVersion(argparse.Action):
    """argparse's own wants the version beforehand, and finding it takes as long as all the rest of --help."""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        sys.stdout.write(f"homelab {version()}\n")
        parser.exit()


def add_usual_options(parser: argparse.ArgumentParser) -> None:
    """Those of each command that reads its own command line and works on Proxmox: --env, --verbose and --via."""
    parser.add_argument("--env", type=path, metavar="FILE", help="read this file instead of .env")
    parser.add_argument("-v", "--verbose", action="store_true", help="show each request and command on stderr")
    parser.add_argument(
        "--via",
        choices=[via.value for via in Via],
        default=Via.AUTO.value,
        help="API, SSH, or the API with SSH as fallback",
    )


def path(text: str) -> Path:
    """A file on the command line. The shell leaves the ~ of --option=~/FILE as it is."""
    try:
        return Path(text).expanduser()
    except RuntimeError:  # an unknown user
        return Path(text)


def _output(text: str) -> Path:
    return STDOUT if text == "-" else path(text)


class _Parser(argparse.ArgumentParser):
    """Reads the options of all commands that have none of their own, so that it can say which one an option is for.

    Its help has only those of `command`; without one, it is the list of commands.
    """

    def __init__(self, command: str) -> None:
        description, epilog = help.PAGES[command or RUN]
        names = " [NAME ...]" if command in _WITH_NAMES else ""
        arguments = f"{command} [-h] [OPTIONS]{names}" if command else "[-h] [--version] [COMMAND] [OPTIONS]"
        super().__init__(
            prog=as_called(),
            usage=f"%(prog)s {arguments}",
            description=description
            + ("\n\nNAME is a node, or the name or VMID of its VM; default: all." if names else ""),
            epilog=epilog,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )
        self._command = command
        self.add_argument("--version", action=_ShowVersion, nargs=0, help=argparse.SUPPRESS)
        self._add_options()

    @property
    def options(self) -> list[str]:
        return [option for action in self._actions for option in action.option_strings]

    def format_help(self) -> str:
        return super().format_help() if self._command else self.format_usage() + help.OVERVIEW

    def _help(self, text: str, *commands: str) -> str:
        """The text if the command is one of these; else the option is not shown."""
        return text if self._command in commands else argparse.SUPPRESS

    def _add_options(self) -> None:
        add = self.add_argument
        only = self._help
        for option, text in (
            ("--node", only("work on this node only; repeatable", *_WITH_NAMES, CREATE_CLUSTER)),
            ("--replace", only("give this VM a new system disk, whatever its state", RUN, PLAN)),
            ("--force-replace", only("also if it is tagged homelab-keep or its disk is lost", RUN, PLAN)),
            ("--allow-data-loss", only("also if volumes of k3s exist only on its system disk", RUN, PLAN)),
        ):
            add(option, action="append", default=[], metavar="NAME", help=text)
        add("--dry-run", action="store_true", help=only("show what would be done and change nothing", RUN))
        add("--skip-setup-script", action="store_true", help=only(SKIP_SETUP_SCRIPT, RUN, PLAN, CREATE_CLUSTER))
        add("--yes", action="store_true", help=only("do not ask", FORGET_CLUSTER))
        add("--output", type=_output, metavar="FILE", help=only("write only this file; - for stdout", KUBECONFIG))
        add("--json", action="store_true", help="write the result to stdout as JSON")
        loudness = self.add_mutually_exclusive_group().add_argument
        unattended = "unattended run: start VMs before replacing them, print only what is new"
        loudness("--cron", action="store_true", help=only(unattended, RUN, PLAN))
        loudness("--quiet", action="store_true", help="show only warnings, errors and what failed")
        loudness("-v", "--verbose", action="store_true", help="show each request and command on stderr")
        add("--env", type=path, metavar="FILE", help="read this file instead of searching for .env")
        add(
            "--via",
            choices=[via.value for via in Via],
            default=Via.AUTO.value,
            help="reach Proxmox by its API with SSH as fallback (auto), or by only one of them; finding a new VM with "
            "DHCP needs SSH to the nodes in any case",
        )
