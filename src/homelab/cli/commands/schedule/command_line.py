"""The command of scheduled runs, which start without the user's shell, and the programs that schedule it."""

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
"""Variables of the user's shell that scheduled runs get too, besides PATH, which a ProxyCommand for SSH may need."""
WINDOWS_DRIVES = "/mnt/"
"""WSL adds all folders of Windows to PATH, more than fits into a line of a crontab."""


class Call(NamedTuple):
    """A command and the environment variables to set for it."""

    words: tuple[str, ...]
    variables: Mapping[str, str]


def scheduled_call(env_file: Path, via: Via = Via.AUTO) -> Call:
    """An unattended run of this installation with this `.env`."""
    folders = [one for one in os.get_exec_path() if one.startswith("/") and not one.startswith(WINDOWS_DRIVES)]
    passed_on = {name: os.environ[name] for name in PASSED_ON if os.environ.get(name)}
    named = ("--env", str(env_file.absolute()))
    how = () if via is Via.AUTO else ("--via", via.value)
    return Call((*_program(), *named, *how, "--cron"), {"PATH": ":".join(folders)} | passed_on)


def _program() -> tuple[str, ...]:
    """The script `homelab` beside the interpreter, as virtual environments, pipx and uv have it, else the module."""
    script = Path(sys.executable).with_name("homelab")
    return (str(script),) if script.is_file() else (sys.executable, "-m", "homelab")


def ended(*words: str, given: bytes = b"") -> subprocess.CompletedProcess[bytes]:
    """Run a program to its end; exit code 127 if there is none of this name."""
    try:
        return subprocess.run(words, input=given, capture_output=True, check=False)
    except OSError as error:
        return subprocess.CompletedProcess(words, 127, b"", f"{words[0]}: {error.strerror}".encode())


def output(*words: str, given: bytes = b"", cure: str) -> str:
    """What the program prints. Raises HomelabError if it fails."""
    done = ended(*words, given=given)
    if done.returncode:
        raise HomelabError(f"{' '.join(words)} failed", said(done), cure)
    return done.stdout.decode(errors="replace")


def said(done: subprocess.CompletedProcess[bytes]) -> str:
    """The error message of a program in one line."""
    return " ".join(done.stderr.decode(errors="replace").split()) or f"exit code {done.returncode}"
