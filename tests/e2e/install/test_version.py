"""`homelab --version` matches pyproject.toml for every way of installing."""

import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from support.installed import installed

PROJECT = Path(__file__).parents[3]
VERSION = tomllib.loads((PROJECT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"]


@pytest.fixture
def copy(tmp_path):
    """A copy of the project without git history, as from an archive."""
    copy = tmp_path / "infra" / "homelab"
    shutil.copytree(PROJECT / "src", copy / "src", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "poetry.lock", "README.md", "RUNBOOK.md", ".env.example", ".gitignore"):
        shutil.copy(PROJECT / name, copy)
    return copy


def printed(environment, *words):
    command = [sys.executable, "-m", "homelab", *words]
    return subprocess.run(command, env=environment, cwd="/", capture_output=True, text=True, check=True).stdout


def test_directory_that_was_updated_shows_its_new_version_before_anything_is_installed_again(copy):
    file = copy / "pyproject.toml"
    file.write_text(re.sub(r'(?m)^version = ".*"', 'version = "9.8.7"', file.read_text()))

    assert printed({"PYTHONPATH": str(copy / "src")}, "--version") == "homelab 9.8.7\n"


@pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
def test_directory_inside_another_repository_installs_whole_and_with_its_own_version(copy, tmp_path):
    other = "git init -q && git -c user.name=A -c user.email=a@example.org commit -qm x --allow-empty && git tag v7.0.0"
    subprocess.run(["sh", "-c", other], cwd=copy.parent, env={"PATH": "/usr/bin:/bin"}, check=True)
    (copy.parent / ".gitignore").write_text(".env*\n*.gz\n*.asc\nconfig/\nstate/\n")

    environment = installed(tmp_path, copy)

    assert printed(environment, "--version") == f"homelab {VERSION}\n"
    assert "NODE_1" in printed(environment, "init", "--example")
    wanted = [path.relative_to(copy / "src") for path in (copy / "src").glob("*/**/*.*")]
    assert [path for path in wanted if not (tmp_path / "installed" / path).exists()] == []
