"""`homelab completion SHELL`: prints a completion script, which shtab generates from the commands' parsers."""

import argparse

import shtab

from homelab.cli.command_table import COMMANDS, RUN
from homelab.cli.common import App
from homelab.cli.options import CommandParser
from homelab.errors import ExitCode

SHELLS = ("bash", "zsh", "fish")
_INSTALLATION = """\
To enable completion, add the line for your shell to its startup file:

  ~/.bashrc                   eval "$(homelab completion bash)"
  ~/.zshrc (after compinit)   eval "$(homelab completion zsh)"
  ~/.config/fish/config.fish  homelab completion fish | source"""


def add_arguments(parser: CommandParser) -> None:
    """Declare the help text and the arguments of the command."""
    parser.description = "Print a script that completes homelab's commands and options in your shell."
    parser.epilog = _INSTALLATION
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("shell", choices=SHELLS, help="the shell to print the script for")


def run(args: argparse.Namespace, app: App) -> int:
    """Print the completion script."""
    app.report.say_verbatim(shtab.complete(_build_parser_tree(), args.shell))
    return ExitCode.OK


def _build_parser_tree() -> argparse.ArgumentParser:
    """Return one parser with every command as a subcommand, which is the form that shtab reads."""
    root = _load_parser(RUN)
    root.prog = "homelab"
    subcommands = root.add_subparsers(parser_class=argparse.ArgumentParser, prog=root.prog)
    for name, command in COMMANDS.items():
        subcommands.add_parser(name, help=command.summary, parents=[_load_parser(name)], add_help=False)
    return root


def _load_parser(name: str) -> CommandParser:
    """Return the parser of a command, with file name completion for its FILE arguments."""
    parser = CommandParser(name, name)
    COMMANDS[name].load().add_arguments(parser)
    for action in parser.actions:
        if action.metavar == "FILE":
            action.complete = shtab.FILE  # type: ignore[attr-defined]
    return parser
