"""homelab as a library in the virtual environment of another project, which has settings of its own."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

SOURCE = Path(__file__).parents[3] / "src" / "homelab"


@pytest.fixture(scope="module")
def other_project(tmp_path_factory):
    project = tmp_path_factory.mktemp("other")
    (project / "pyproject.toml").touch()
    (project / ".env").write_text("NODE_1=of-the-other-project\n")
    libraries = project / ".venv" / "lib" / "python3" / "site-packages"
    shutil.copytree(SOURCE, libraries / "homelab", ignore=shutil.ignore_patterns("__pycache__"))
    return project


@pytest.fixture
def dry_run(other_project, tmp_path):
    """Run in tmp_path/here, with tmp_path/home as the home directory, and return the output."""

    def run():
        libraries = next(other_project.glob(".venv/lib/*/site-packages"))
        environment = {"PYTHONPATH": str(libraries), "HOME": str(tmp_path / "home"), "PATH": "/usr/bin:/bin"}
        command = [sys.executable, "-m", "homelab.main", "--dry-run"]
        ended = subprocess.run(command, env=environment, cwd=tmp_path / "here", capture_output=True, text=True)
        assert ended.returncode == 2, ended
        return ended.stderr

    for folder in ("here", "home/.config/homelab"):
        (tmp_path / folder).mkdir(parents=True)
    return run


def test_settings_come_from_the_current_or_home_directory_and_never_from_another_project(dry_run, tmp_path):
    here, at_home = tmp_path / "here" / ".env", tmp_path / "home" / ".config" / "homelab" / ".env"
    assert f"no .env file found: homelab looked for {here}, {at_home}\n" in dry_run()

    at_home.touch()
    assert f"NODE_1 is not set: it is missing from both {at_home} and the environment" in dry_run()

    here.touch()
    assert f"NODE_1 is not set: it is missing from both {here} and the environment" in dry_run()
