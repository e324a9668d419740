"""The completion scripts, in the shells that are installed, and `homelab version`."""

import shutil
import subprocess

import pytest

from homelab.cli.command_table import COMMANDS
from homelab.main import main

COMPLETE = {
    "bash": "source ./script; COMP_WORDS=($0); COMP_CWORD=$((${#COMP_WORDS[@]} - 1)); _shtab_homelab; echo $COMPREPLY",
    "fish": "source ./script; complete -C $argv[1]",
}


def script_for(shell, capsys):
    assert main(["completion", shell]) == 0
    return capsys.readouterr().out


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_script_has_every_command_and_no_hidden_option(shell, capsys):
    script = script_for(shell, capsys)

    assert [name for name in COMMANDS if name not in script] == []
    assert ("allow-data-loss" in script, "force-replace" in script) == (True, False)
    assert "SUPPRESS" not in script


@pytest.mark.parametrize("shell", COMPLETE)
def test_shell_completes_commands_options_choices_and_files(shell, capsys, tmp_path):
    if not shutil.which(shell):
        pytest.skip(f"{shell} is not installed")
    (tmp_path / "script").write_text(script_for(shell, capsys))
    expected = {"cre": "create-cluster", "logs --l": "--list", "--via s": "ssh", "status --env scr": "script"}

    def complete(typed):
        argv = [shell, "-c", COMPLETE[shell], f"homelab {typed}"]
        environment = {"HOME": str(tmp_path), "PATH": "/usr/bin:/bin"}
        return subprocess.check_output(argv, cwd=tmp_path, env=environment, text=True).split()[0]

    assert {typed: complete(typed) for typed in expected} == expected


def test_version_command_prints_the_same_as_the_option(capsys):
    assert main(["version"]) == main(["--version"]) == 0

    first, second = capsys.readouterr().out.splitlines()
    assert first == second
    assert first.startswith("homelab ")
