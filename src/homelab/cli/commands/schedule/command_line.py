"""Builds the command of scheduled runs, which start without the user's shell, and runs the scheduler's tools."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from homelab.errors import HomelabError
from homelab.model.settings import Via

PASSED_ON = ("XDG_STATE_HOME", "XDG_DATA_HOME", "KUBECONFIG")
"""The shell variables that scheduled runs inherit. They also get PATH, which an SSH ProxyCommand may need."""
WINDOWS_DRIVES = "/mnt/"
"""WSL adds all Windows directories to PATH, which makes it too long for a crontab line."""


class Call(NamedTuple):
    """A command and the environment variables to set for it."""

    words: tuple[str, ...]
    variables: Mapping[str, str]


def scheduled_call(env_file: Path, via: Via = Via.AUTO) -> Call:
    """Return the command for an unattended run of this installation with this `.env`."""
    directories = [path for path in os.get_exec_path() if path.startswith("/") and not path.startswith(WINDOWS_DRIVES)]
    inherited = {name: os.environ[name] for name in PASSED_ON if os.environ.get(name)}
    env_option = ("--env", str(env_file.absolute()))
    via_option = () if via is Via.AUTO else ("--via", via.value)
    return Call((*_find_program(), *env_option, *via_option, "--cron"), {"PATH": ":".join(directories)} | inherited)


def _find_program() -> tuple[str, ...]:
    """Return the `homelab` script next to the interpreter (venv, pipx, uv), or `python -m homelab` if there is none."""
    script = Path(sys.executable).with_name("homelab")
    return (str(script),) if script.is_file() else (sys.executable, "-m", "homelab")


def ended(*argv: str, stdin: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run a program and return its result. The exit code is 127 if it cannot be started."""
    try:
        return subprocess.run(argv, input=stdin, capture_output=True, check=False)
    except OSError as error:
        return subprocess.CompletedProcess(argv, 127, b"", f"{argv[0]}: {error.strerror}".encode())


def output(*argv: str, stdin: bytes = b"", cure: str) -> str:
    """Run a program and return its stdout. Raise HomelabError if it fails."""
    result = ended(*argv, stdin=stdin)
    if result.returncode:
        raise HomelabError(f"{' '.join(argv)} failed", said(result), cure)
    return result.stdout.decode(errors="replace")


def said(result: subprocess.CompletedProcess[bytes]) -> str:
    """Return a program's error message on one line."""
    return " ".join(result.stderr.decode(errors="replace").split()) or f"exit code {result.returncode}"
