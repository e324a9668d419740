#!/usr/bin/env python3
"""Fail if `src` has changed since the version in pyproject.toml was last raised: pipx would keep the old code.

This script uses only the standard library. Without git history, it reports that it cannot check, and succeeds.
"""

import re
import subprocess
import sys
import tomllib
from pathlib import Path

PROJECT_FILE = "pyproject.toml"
FILES_SHOWN = 5


class CannotTell(Exception):
    """The required git history is unavailable. The message gives the reason."""


def main(project: Path) -> int:
    """Print the result and return the exit code."""
    try:
        is_right, text = verdict(project)
    except CannotTell as why:
        is_right, text = True, f"cannot tell whether the version needs to be raised: {why}"
    (sys.stdout if is_right else sys.stderr).write(f"check_version: {text}\n")
    return 0 if is_right else 1


def verdict(project: Path) -> tuple[bool, str]:
    """Return whether an update would deliver the current `src`, and an explanation.

    Uncommitted changes count too. Raises CannotTell.
    """
    top = git(project, "rev-parse", "--show-toplevel").strip()
    if not project.samefile(top):
        raise CannotTell(f"{project} has no git history of its own and is inside the repository {top}")
    version = version_in((project / PROJECT_FILE).read_text(encoding="utf-8"))
    commit, before = last_raise(project, version)
    if numbers(version) <= numbers(before):
        return False, f"the version went from {before} to {version}; set a higher one in {PROJECT_FILE}"
    if changed := changed_since(project, commit) if commit else []:
        more = f" and {len(changed) - FILES_SHOWN} more" if len(changed) > FILES_SHOWN else ""
        return False, (
            f"src has changed since {version} was set in {commit}: {', '.join(changed[:FILES_SHOWN])}{more}; "
            f"raise the version in {PROJECT_FILE}, or pipx will keep the old code"
        )
    if not before and git(project, "rev-parse", "--is-shallow-repository").strip() == "true":
        raise CannotTell(
            f"this shallow clone ends before {version} was set; run git fetch --unshallow to get the full history"
        )
    return True, f"src has not changed since the version became {version}"


def last_raise(project: Path, version: str) -> tuple[str, str]:
    """Return the commit that set this version, and the previous version. Either is empty if it does not exist."""
    found = ""
    for commit in git(project, "log", "--first-parent", "--format=%h", "--", PROJECT_FILE).split():
        if (then := version_in(git(project, "show", f"{commit}:{PROJECT_FILE}"))) != version:
            return found, then
        found = commit
    return found, ""


def changed_since(project: Path, commit: str) -> list[str]:
    """Return the files in `src` that differ from the commit, including untracked ones."""
    known = git(project, "diff", "--name-only", commit, "--", "src")
    new = git(project, "ls-files", "--others", "--exclude-standard", "--", "src")
    return sorted((known + new).splitlines())


def version_in(text: str) -> str:
    return str(tomllib.loads(text)["project"]["version"])


def numbers(version: str) -> list[int]:
    """Return a sort key by which 1.10.0 is higher than 1.9.0."""
    return [int(number) for number in re.findall(r"\d+", version)]


def git(project: Path, *words: str) -> str:
    """Run git and return its output. Raises CannotTell if it fails."""
    try:
        done = subprocess.run(["git", *words], cwd=project, capture_output=True, text=True, check=False)
    except OSError as error:
        raise CannotTell(f"cannot start git ({error.strerror})") from error
    if done.returncode:
        raise CannotTell(f"git failed: {done.stderr.strip()}")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main(Path(__file__).resolve().parent.parent))
