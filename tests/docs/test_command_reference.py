"""`--help` describes every option, and the manual agrees with it about which commands and options exist."""

import re

import pytest

from homelab.cli.command_table import COMMANDS
from homelab.cli.parser import build_parser
from homelab.main import main
from support.manual import MANUAL

OPTION = re.compile(r"--[a-z-]+")


@pytest.mark.parametrize("command", COMMANDS)
def test_manual_shows_the_command(command: str) -> None:
    assert re.search(rf"(^|`)homelab {command}[ `\n]", MANUAL, re.MULTILINE)


@pytest.mark.parametrize("command", COMMANDS)
def test_help_describes_every_option(command: str) -> None:
    actions = build_parser(command)._actions  # noqa: SLF001 # argparse has no other list of them
    options = [action for action in actions if action.option_strings]

    assert [option.option_strings for option in options if not option.help] == []


@pytest.mark.parametrize("command", COMMANDS)
def test_options_that_the_manual_gives_a_command_are_in_its_help(
    command: str, capfd: pytest.CaptureFixture[str]
) -> None:
    mentions = re.findall(rf"`(?:homelab )?{command} ([^`\n]+)`", MANUAL)

    assert main([command, "--help"]) == 0
    assert set(OPTION.findall(" ".join(mentions))) <= set(OPTION.findall(capfd.readouterr().out))


@pytest.mark.parametrize("command", ["notify", "prune", "recover", "schedule"])
def test_command_with_codes_of_its_own_lists_them(command: str, capfd: pytest.CaptureFixture[str]) -> None:
    assert main([command, "--help"]) == 0
    assert "\nexit codes: 0 " in capfd.readouterr().out
