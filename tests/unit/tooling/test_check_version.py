"""scripts/check_version.py, in small projects with a history of their own."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.skipif(not shutil.which("git"), reason="git is not installed")
SCRIPT = Path(__file__).parents[3] / "scripts" / "check_version.py"
ENVIRONMENT = {"PATH": os.environ["PATH"], "GIT_CONFIG_NOSYSTEM": "1"}


def git(folder, *words):
    named = ["-c", "user.name=A", "-c", "user.email=a@example.org"]
    subprocess.run(["git", *named, *words], cwd=folder, env=ENVIRONMENT, capture_output=True, check=True)


def write(project, version=None, code=None, rest=""):
    if version:
        (project / "pyproject.toml").write_text(f'[project]\nversion = "{version}"\n{rest}')
    if code:
        (project / "src" / "main.py").write_text(code)


def commit(project, **changes):
    write(project, **changes)
    git(project, "add", "--all")
    git(project, "commit", "--message", "a change")


def checked(project, **environment):
    """Run the script, and return its exit code and output."""
    environment = ENVIRONMENT | {"GIT_CEILING_DIRECTORIES": str(project.parents[1])} | environment
    done = subprocess.run(
        [sys.executable, project / "scripts" / SCRIPT.name], env=environment, capture_output=True, text=True
    )
    return done.returncode, done.stdout + done.stderr


@pytest.fixture
def project(tmp_path):
    """A project whose last commit has version 1.9.0."""
    project = tmp_path / "project"
    for folder in ("src", "scripts"):
        (project / folder).mkdir(parents=True)
    shutil.copy(SCRIPT, project / "scripts")
    git(project, "init")
    commit(project, version="1.8.0", code="first")
    commit(project, version="1.9.0", code="second")
    return project


def test_changes_outside_of_src_need_no_new_version(project):
    commit(project, version="1.9.0", rest='readme = "README.md"\n')

    assert checked(project) == (0, "check_version: src has not changed since the version became 1.9.0\n")


@pytest.mark.parametrize("change", [write, commit])
def test_changed_src_fails_until_the_version_is_raised(project, change):
    change(project, code="third")
    change(project, version="1.9.0", rest="# no new version\n")

    code, said = checked(project)
    assert code == 1
    assert "src has changed since 1.9.0 was set" in said
    assert "src/main.py; raise the version in pyproject.toml" in said

    change(project, version="1.10.0")
    assert checked(project)[0] == 0


def test_new_files_count_and_the_first_few_are_named(project):
    for name in "abcdefg":
        (project / "src" / name).touch()

    code, said = checked(project)

    assert code == 1
    assert "src/a, src/b, src/c, src/d, src/e and 2 more" in said


def test_version_that_goes_down_fails(project):
    commit(project, version="1.8.1", code="third")

    assert checked(project) == (
        1,
        "check_version: the version went from 1.9.0 to 1.8.1; set a higher one in pyproject.toml\n",
    )


def test_fresh_clone_is_judged_as_the_original_and_a_shallow_one_says_that_it_cannot_tell(project, tmp_path):
    commit(project, code="third")
    git(tmp_path, "clone", project.as_uri(), "whole")
    git(tmp_path, "clone", "--depth", "1", project.as_uri(), "shallow")

    assert checked(tmp_path / "whole")[0] == 1
    code, said = checked(tmp_path / "shallow")
    assert (code, "cannot tell" in said, "git fetch --unshallow" in said) == (0, True, True)


@pytest.mark.parametrize("place", ["alone", "in another repository", "without git"])
def test_project_without_a_history_of_its_own_says_that_it_cannot_tell(project, tmp_path, place):
    shutil.rmtree(project / ".git")
    if place == "in another repository":
        git(tmp_path, "init")
        commit(tmp_path)
    write(project, code="third")

    code, said = checked(project, **({"PATH": str(tmp_path)} if place == "without git" else {}))

    assert code == 0
    assert said.startswith("check_version: cannot tell whether the version needs to be raised: ")
