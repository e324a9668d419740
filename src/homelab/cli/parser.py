"""Finds the command on the command line, and parses the other words with that command's parser."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from homelab.cli.command_table import COMMANDS, PLAN, RUN, format_overview
from homelab.cli.options import RUN_OPTIONS, CommandParser, add_shared_options, suggest
from homelab.runtime.invocation import as_called

HELP = "help"
PLANNED = ("upgrade", "renew", "backup")
"""The commands for which `plan COMMAND` is another name for `COMMAND --dry-run`."""
_WITH_VALUE = ("--env", "--via", "--output", "--node", "--replace", "--force-replace", "--allow-data-loss")
"""Options whose value may look like a command, as a node called demo does."""


def parse_arguments(arguments: Sequence[str], prog: str = "") -> tuple[str, argparse.Namespace]:
    """Return the name of the command and its parsed arguments. `prog` replaces `homelab COMMAND` in usage messages.

    Raises SystemExit as argparse does: 0 after --help, 2 on wrong usage.
    """
    words = in_plain_form(arguments)
    at = _place_of_command(words)
    if at is None:
        return RUN, _TopLevelParser().read_words(words)
    name = words.pop(at)
    if name not in COMMANDS:
        _TopLevelParser().error(f"{name} is not a command; {suggest(name, COMMANDS) or '--help lists them'}")
    return name, build_parser(name, prog).read_words(words)


def build_parser(name: str, prog: str = "") -> CommandParser:
    """Import the command and return its parser."""
    parser = CommandParser(name, prog or f"{as_called()} {name}")
    COMMANDS[name].load().add_arguments(parser)
    return parser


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


def _place_of_command(words: Sequence[str]) -> int | None:
    """Where the first word stands that is neither an option nor its value."""
    pairs = enumerate(zip(("", *words), words, strict=False))
    return next((at for at, (before, word) in pairs if not word.startswith("-") and before not in _WITH_VALUE), None)


class _TopLevelParser(CommandParser):
    """The parser for a command line without a command. It takes the options of `run`; its help lists the commands."""

    def __init__(self) -> None:
        super().__init__(RUN, as_called())
        add_shared_options(self, *RUN_OPTIONS, "--dry-run")
        self.usage = "%(prog)s [-h] [--version] [COMMAND] [OPTIONS]"

    def format_help(self) -> str:
        return self.format_usage() + format_overview()
