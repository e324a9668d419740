"""The command under its names: `homelab`, `python -m homelab`, `python -m homelab.main`."""

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from support.scenarios.world import vm_on

VERSION = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]["version"]
PROGRAMS = Path(sys.executable).parent
VIRTUAL_ENV = {"VIRTUAL_ENV": str(PROGRAMS.parent)}
ACTIVATED = VIRTUAL_ENV | {"PATH": f"{PROGRAMS}:/usr/bin:/bin", "VIRTUAL_ENV_PROMPT": "homelab"}


def ended(line, environment, folder):
    """Run the command in a directory whose .venv contains homelab."""
    if not (folder / ".venv").exists():
        (folder / ".venv").symlink_to(PROGRAMS.parent)
    known = {"PATH": "/usr/bin:/bin", "HOME": str(folder), **environment}
    nobody = subprocess.DEVNULL
    return subprocess.run(["sh", "-c", line], env=known, cwd=folder, stdin=nobody, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("typed", "environment", "started"),
    [
        ("homelab", ACTIVATED, ""),
        ("python -m homelab.main", ACTIVATED, ""),
        (".venv/bin/homelab", {}, ""),
        (".venv/bin/python -m homelab", {}, ""),
        (".venv/bin/python -m homelab.main", {}, ""),
        ("poetry run homelab", VIRTUAL_ENV, f"{PROGRAMS}/homelab"),
        ("poetry run python -m homelab.main", VIRTUAL_ENV, f"{PROGRAMS}/python -m homelab.main"),
        (f"{PROGRAMS}/homelab", VIRTUAL_ENV | {"PATH": f"{PROGRAMS}:/usr/bin:/bin"}, ""),  # by `uv run`
    ],
)
def test_usage_and_hints_use_the_command_that_the_user_typed(typed, environment, started, tmp_path):
    """`started` is the command as Poetry rewrites it."""
    command = started or typed
    if typed.startswith("poetry"):
        (tmp_path / "poetry").symlink_to("/bin/true")
        environment = environment | {"PATH": f"{tmp_path}:/usr/bin:/bin"}
    assert ended(f"{command} --version", environment, tmp_path).stdout == f"homelab {VERSION}\n"
    assert ended(f"{command} --help", environment, tmp_path).stdout.startswith(f"usage: {typed} [-h]")
    cure = ended(f"{command} --env /dev/null init", environment, tmp_path).stderr.splitlines()[3]
    assert cure == f"    {typed} --env FILE init"


def test_missing_env_can_be_created_with_the_suggested_commands(tmp_path):
    first = ended("homelab --env new", ACTIVATED, tmp_path).stderr.splitlines()
    assert first[2:4] == ["  To create the file, run:", "    homelab --env new init"]

    then = ended("homelab --env new init", ACTIVATED, tmp_path).stderr.splitlines()
    assert then[1:3] == ["  To accept all defaults, run:", f"    homelab --env {tmp_path}/new init ADDRESS --yes"]


@pytest.mark.core
def test_delete_vm_subcommand_deletes_the_vm(lab, homelab):
    lab.reset("healthy")
    vmid, _ = vm_on(lab, "pve3")

    run = homelab("delete-vm", "pve3", str(vmid), "--yes")

    assert run.exit_code == 0, run.text
    assert vmid not in lab.snapshot()["vms"]


def test_command_suggested_by_the_script_works(homelab):
    run = homelab.delete("pve3", "100", "--env", f"{homelab.home}/new")

    assert f"poetry run python -m homelab.main --env {homelab.home}/new init" in run.err
