"""How the demo runs a command."""

import re
import sys
import textwrap

import pytest

from homelab.cli.commands.init.write_env import describe_only_in_environment
from pvelab.demo import stage
from pvelab.demo.__main__ import main
from support.terminal import terminal


@pytest.fixture
def tool(tmp_path, monkeypatch):
    """Writes a program that is found as homelab.main."""

    def write(text):
        (tmp_path / "homelab").mkdir()
        (tmp_path / "homelab" / "__init__.py").touch()
        (tmp_path / "homelab" / "main.py").write_text(text)
        monkeypatch.syspath_prepend(tmp_path)

    return write


def test_command_does_not_inherit_the_settings_of_the_caller(tool, monkeypatch, capfd, tmp_path):
    tool(
        "import os, sys; print(os.environ['HOME'], os.getenv('API_TOKEN'), flush=True)\n"
        "sys.stderr.write('trouble\\n'); sys.exit(3)"
    )
    monkeypatch.setenv("API_TOKEN", "the caller's")

    ended = stage.run_homelab([], {"HOME": "/lab"}, tmp_path)

    assert (ended.exit_code, ended.output) == (3, "/lab None\ntrouble\n")
    assert capfd.readouterr() == ("/lab None\ntrouble\n", "")


def test_command_gets_a_terminal_of_the_same_width_if_the_demo_has_one(tool, monkeypatch, tmp_path):
    tool(r"import os; print(f'\x1b[32m{os.get_terminal_size(1).columns} {os.isatty(2)}\x1b[0m')")

    with monkeypatch.context() as patch, terminal("", patch, columns=72) as screen:
        patch.setattr(sys, "stdout", sys.stderr)
        ended = stage.run_homelab([], {}, tmp_path)

    assert "\x1b[32m72 True\x1b[0m" in screen.text
    assert (ended.exit_code, ended.output) == (0, "72 True\n")


@pytest.mark.parametrize("columns", [40, 200])
def test_note_about_the_variables_of_the_emulator_is_not_shown(tool, capfd, tmp_path, columns):
    note = [textwrap.fill(line, columns) for line in describe_only_in_environment(["ISO_URL", "PVE_IPS"])]
    tool(f"for line in {['before', *note, 'after']}: print(line, flush=True)")

    stage.run_homelab([], {}, tmp_path)

    assert capfd.readouterr().out == "before\nafter\n"


@pytest.mark.parametrize("words", [["stuck"], ["--via", "ssh"]])
def test_shell_rejects_the_arguments_of_a_scenario(words, capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["--shell", *words])

    assert "--shell takes neither" in capsys.readouterr().err


def test_command_that_does_not_end_fails_the_scenario(tool, monkeypatch, tmp_path):
    tool("import time; time.sleep(60)")
    monkeypatch.setattr(stage, "COMMAND_TIMEOUT_S", 0.1)

    with pytest.raises(stage.CheckFailed, match=r"did not finish within 0\.1 s"):
        stage.run_homelab([], {}, tmp_path)


def test_terminal_shows_the_commands_and_the_rows_that_a_user_would_see(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.delenv("NO_COLOR", raising=False)

    with monkeypatch.context() as patch, terminal("", patch) as screen:
        patch.setattr(sys, "stdout", sys.stderr)
        exit_code = main(["healthy"])

    assert exit_code == 0, screen.text
    assert re.search(r"k3s-vm-pve3  \x1b\[32mok +\x1b\[0m  healthy", screen.text)
    assert "--env" not in screen.text
