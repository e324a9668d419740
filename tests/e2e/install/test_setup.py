"""`scripts/setup` and the scripts that call it, with a fake Poetry that records its installations."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from environment import POETRY_REQUIREMENTS

SCRIPTS = Path(__file__).resolve().parents[3] / "scripts"
POETRY = """#!/bin/sh
echo "$@" >> "$HOME/poetry-calls"
echo "index=$POETRY_PYPI_MIRROR_URL active=$VIRTUAL_ENV" >> "$HOME/poetry-calls"
[ -e "$HOME/poetry-fails" ] && { echo 'Package nowhere (1.0) not found'; exit 1; }
mkdir -p "$4/.venv/bin" && ln -sf /bin/true "$4/.venv/bin/python" && ln -sf /bin/true "$4/.venv/bin/homelab"
"""
INSTALLER = """#!/bin/sh
link="$HOME/.local/bin/homelab"
[ "$link" -ef "$0" ] && exit
[ -e "$link" ] && { echo 'Executable already exists: homelab' >&2; exit 2; }
mkdir -p "$HOME/.local/bin" && ln -sf "$0" "$link"
"""
"""Stands in for uv and pipx, which need a package index. Neither replaces a command that it has not installed."""


class Machine:
    """A user's home with our Poetry in it, and a project whose path has a space."""

    def __init__(self, folder: Path) -> None:
        self.home = folder / "home"
        self.project = folder / "pro ject"
        self.poetry = self.home / ".local/share/homelab/poetry/bin/poetry"
        self.link = self.home / ".local/bin/poetry"
        self.homelab_link = self.home / ".local/bin/homelab"
        self.tools = folder / "tools"
        self.tools.mkdir()
        for name in ("dirname", "getconf", "ln", "mkdir"):
            (self.tools / name).symlink_to(shutil.which(name) or os.devnull)
        (self.tools / "python3").symlink_to(sys.executable)
        for name in ("uv", "pipx"):
            (self.tools / name).write_text(INSTALLER)
            (self.tools / name).chmod(0o755)
        (self.project / "scripts").mkdir(parents=True)
        for name in ("setup", "environment.py", "demo", "test"):
            shutil.copy(SCRIPTS / name, self.project / "scripts" / name)
        (self.project / "pyproject.toml").write_text("[project]\n")
        (self.project / "poetry.lock").write_text("one\n")
        self.poetry.parent.mkdir(parents=True)
        self.poetry.write_text(POETRY)
        self.poetry.chmod(0o755)
        (self.poetry.parent / "python").symlink_to("/bin/true")
        (self.poetry.parent.parent / "requirements").write_text("\n".join(POETRY_REQUIREMENTS))

    def setup(self, **environment: str) -> subprocess.CompletedProcess[str]:
        """Run scripts/setup from another directory, with a package index set and no poetry on PATH."""
        return self.run([self.project / "scripts/setup"], self.home, **environment)

    def type_in_clone(self, line: str) -> None:
        done = self.run(["/bin/sh", "-c", line], self.project)
        assert done.returncode == 0, f"{line}: {done.stderr}"

    def run(self, command: list[str | Path], directory: Path, **environment: str) -> subprocess.CompletedProcess[str]:
        given = {"PATH": str(self.tools), "PIP_INDEX_URL": "https://index.example/simple"}
        return subprocess.run(
            command,
            cwd=directory,
            env=given | {"HOME": str(self.home)} | environment,
            capture_output=True,
            text=True,
            check=False,
            timeout=20,
        )

    def poetry_calls(self) -> list[str]:
        written = self.home / "poetry-calls"
        return written.read_text().splitlines() if written.exists() else []


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


def test_first_setup_installs_the_lock_beside_an_active_environment(machine: Machine) -> None:
    done = machine.setup(VIRTUAL_ENV="/some/other")
    assert done.returncode == 0, done.stderr
    assert machine.poetry_calls() == [
        f"install --no-ansi --directory {machine.project}",
        "index=https://index.example/simple active=",
    ]
    assert "Run `deactivate` first, or `poetry run` will use it" in done.stderr
    assert done.stdout == ""


def test_second_setup_starts_no_poetry_and_takes_less_than_a_second(machine: Machine) -> None:
    machine.setup()
    calls = machine.poetry_calls()
    before = os.times()
    assert machine.setup(PIP_INDEX_URL="").returncode == 0
    after = os.times()
    assert after.children_user + after.children_system - before.children_user - before.children_system < 1
    assert machine.poetry_calls() == calls


@pytest.mark.parametrize("name", ["poetry.lock", "pyproject.toml"])
def test_changed_lock_or_project_file_is_installed_again(machine: Machine, name: str) -> None:
    machine.setup()
    (machine.project / name).write_text("two\n")
    machine.setup()
    assert len(machine.poetry_calls()) == 4


def test_library_that_another_tool_has_replaced_is_installed_again(machine: Machine) -> None:
    machine.setup()
    (machine.project / ".venv/lib/python3.11/site-packages/paramiko-99.dist-info").mkdir(parents=True)
    machine.setup()
    assert len(machine.poetry_calls()) == 4


def test_failed_install_shows_the_poetry_error_and_is_retried(machine: Machine) -> None:
    (machine.home / "poetry-fails").touch()
    failed = machine.setup()
    assert failed.returncode == 1
    assert "Package nowhere (1.0) not found" in failed.stderr
    assert failed.stderr.splitlines()[-1] == "scripts/setup: Poetry could not install the libraries in poetry.lock"
    (machine.home / "poetry-fails").unlink()
    assert machine.setup().returncode == 0
    assert len(machine.poetry_calls()) == 4


def test_only_poetry_is_linked_and_the_path_hint_repeats_until_followed(machine: Machine) -> None:
    line = "To use `poetry` in your shell, add this line to its start-up file: export PATH="
    assert line in machine.setup().stderr
    assert machine.link.resolve() == machine.poetry
    assert list(machine.link.parent.iterdir()) == [machine.link]
    assert line in machine.setup().stderr
    assert machine.setup(PATH=f"{machine.link.parent}:{machine.tools}").stderr == ""


@pytest.mark.parametrize("script", ["scripts/demo", "scripts/test"])
def test_demo_and_tests_leave_nothing_on_the_path(machine: Machine, script: str) -> None:
    machine.type_in_clone(script)

    assert (machine.project / ".venv/bin/homelab").exists()
    assert not machine.link.parent.exists()


@pytest.mark.parametrize("before", [[], ["scripts/setup"]], ids=["fresh", "after-setup"])
@pytest.mark.parametrize("install", ["uv tool install .", "pipx install ."])
def test_readme_can_be_followed_from_top_to_bottom(machine: Machine, install: str, before: list[str]) -> None:
    """tests/docs/test_manual_commands.py runs the commands that need the installed program."""
    readme = (SCRIPTS.parent / "README.md").read_text()
    lines = re.findall(rf"scripts/(?:demo|test|setup)|{re.escape(install)}", readme)
    assert lines.index("scripts/demo") < lines.index(install) < lines.index("scripts/setup")

    for line in [*before, *lines]:
        machine.type_in_clone(line)

    assert machine.homelab_link.resolve() == machine.tools / install.split()[0]
    assert machine.link.resolve() == machine.poetry


def test_homelab_that_was_installed_before_is_kept_and_named(machine: Machine) -> None:
    machine.homelab_link.parent.mkdir(parents=True)
    machine.homelab_link.write_text("theirs")
    machine.homelab_link.chmod(0o755)

    said = machine.setup(PATH=f"{machine.link.parent}:{machine.tools}").stderr

    assert machine.homelab_link.read_text() == "theirs"
    assert (
        f"{machine.homelab_link} is a different installation. For this clone, use `poetry run homelab` instead" in said
    )


def test_poetry_that_cannot_read_the_project_is_named(machine: Machine) -> None:
    old = machine.tools / "poetry"
    old.write_text("#!/bin/sh\necho 'Poetry (version 1.8.5)'\n")
    old.chmod(0o755)

    assert f"{old} is Poetry 1, which cannot read this project" in machine.setup().stderr


def test_existing_poetry_installation_is_left_alone(machine: Machine) -> None:
    machine.link.parent.mkdir(parents=True)
    machine.link.write_text("theirs")
    assert machine.setup().returncode == 0
    assert machine.link.read_text() == "theirs"


def test_dangling_symlink_is_replaced(machine: Machine) -> None:
    machine.link.parent.mkdir(parents=True)
    machine.link.symlink_to(machine.home / "gone")
    machine.setup()
    assert machine.link.resolve() == machine.poetry


def test_python_of_uv_is_used_if_none_is_on_the_path(machine: Machine) -> None:
    (machine.tools / "python3").unlink()
    (machine.tools / "uv").write_text(f"#!/bin/sh\necho '{sys.executable}'\n")
    assert machine.setup().returncode == 0
    assert (machine.project / ".venv/bin/homelab").exists()


def test_missing_python_is_reported_with_what_to_install(machine: Machine) -> None:
    (machine.tools / "uv").write_text("#!/bin/sh\nexit 2\n")
    (machine.tools / "python3").unlink()
    done = machine.setup()
    assert done.returncode == 1
    assert done.stderr.splitlines()[-1] == "scripts/setup: no Python 3.11 or newer on PATH"


def test_unwritable_home_directory_is_reported(machine: Machine) -> None:
    shutil.rmtree(machine.home / ".local")
    (machine.home / ".local").write_text("a file where a folder belongs")
    done = machine.setup()
    assert done.returncode == 1
    assert str(machine.home / ".local") in done.stderr.splitlines()[-1]
