"""How this program is started here and called from Python, so that commands in messages can be pasted."""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

PACKAGE = Path(__file__).resolve().parents[1]
PROJECT = PACKAGE.parents[1]
IS_CHECKOUT = PACKAGE.parent.name == "src" and (PROJECT / "pyproject.toml").is_file()
"""Does it run from a clone of the project? If pip installed it, a pyproject.toml above it is another project's."""

TYPED_AS = "HOMELAB_TYPED_AS"
"""A variable with what the user types for homelab, when another program starts it, as the demo does."""


_GIVEN: list[str] = []
"""--env and its file, if they were given."""


@contextmanager
def reading(env_file: Path | None) -> Iterator[None]:
    """Add --env with this file to the commands shown in messages inside the block."""
    before = _GIVEN[:]
    _GIVEN[:] = ["--env", shlex.quote(str(env_file.absolute()))] if env_file else []
    try:
        yield
    finally:
        _GIVEN[:] = before


def is_on_macos() -> bool:
    return os.uname().sysname == "Darwin"


def command(*words: str) -> str:
    """The command line for `homelab WORDS`, as the user types homelab; without words, for a run."""
    given = () if words and words[0].startswith("--env") else _GIVEN
    return " ".join([as_called(), *given, *words])


def as_called() -> str:
    """How this process was started: `homelab`, `poetry run python -m homelab.main`, `.venv/bin/python -m homelab`.

    If another program has imported homelab, it is what works in this installation.
    """
    if typed := os.environ.get(TYPED_AS):
        return typed
    started = Path(sys.argv[0])
    if started.name == "homelab":
        return _script(started)
    if started.parent == Path(__file__).parents[1] or started.name == "delete_vm.py":
        module = "homelab" if started.name == "__main__.py" else "homelab.main"
        return f"{_python()} -m {module}"
    if IS_CHECKOUT:
        return "poetry run python -m homelab.main"
    return "homelab" if shutil.which("homelab") else f"{shlex.quote(sys.executable)} -m homelab"


def version() -> str:
    """The version in pyproject.toml. In a clone, that of the installed package is out of date after `git pull`."""
    if IS_CHECKOUT:
        import tomllib

        return str(tomllib.loads((PROJECT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["version"])
    from importlib import metadata

    return metadata.version("homelab")


def _script(started: Path) -> str:
    """`homelab` where the shell finds this very script, else its path."""
    if _is_by_runner():
        return "poetry run homelab" if shutil.which("poetry") else shlex.quote(str(started))
    found = shutil.which("homelab")
    return "homelab" if found and Path(found).resolve() == started.resolve() else shlex.quote(str(started))


def _python() -> str:
    """The interpreter as the shell was told to find it."""
    typed = sys.orig_argv[0]
    is_by_poetry = _is_by_runner() and "/" in typed and shutil.which("poetry")
    return "poetry run python" if is_by_poetry else shlex.quote(typed)


def _is_by_runner() -> bool:
    """Was it started by `poetry run`, `uv run` or the like? Only for that command, PATH leads to the environment.

    They name the virtual environment, but do not activate it: that would set its prompt too.
    """
    return IS_CHECKOUT and "VIRTUAL_ENV" in os.environ and "VIRTUAL_ENV_PROMPT" not in os.environ
