"""Asks the program ssh which options of ssh_config it would use for a machine."""

from __future__ import annotations

import logging
import os
import pwd
import re
import shlex
import subprocess
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

from homelab.clients.ssh.host_keys import SSH_PORT
from homelab.errors import Unreachable

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

ANSWERS_WITHIN_S = 30
"""ssh runs the commands of `Match exec`, and looks names up for CanonicalizeHostname."""
NO_KEY = "/dev/null/none"
"""A key that cannot exist. If any key is named, ssh leaves out its default keys; paramiko cannot use all of those."""
PATHS_BELOW_HOME = ("userknownhostsfile", "identityagent")
"""Options in which ssh has replaced ~ already."""
BAD_OWNER = re.compile(r"Bad owner or permissions on (.+)")

logger = logging.getLogger(__name__)


def has_config(home: Path) -> bool:
    return os.path.isfile(home / ".ssh" / "config")  # noqa: PTH113 # Path.is_file raises if a folder may not be entered


def config_options(home: Path) -> list[str]:
    """What makes ssh read the configuration in this home. Raises KeyError if the user is not in /etc/passwd."""
    if _home_of_ssh().resolve() == home.resolve():
        return []
    return ["-F", str(home / ".ssh" / "config") if has_config(home) else "none"]


def _home_of_ssh() -> Path:
    """Where ssh looks for .ssh, whatever HOME says."""
    return Path(pwd.getpwuid(os.getuid()).pw_dir)


def ssh_options(host: str, port: int, user: str | None, home: Path) -> Mapping[str, str]:
    """What `ssh -G` prints for a machine, by the options' names in lower case. `identityfile` has one path per line.

    `home` holds .ssh. Empty if ssh cannot run here. Raises Unreachable if ssh does not accept its configuration.
    """
    config = home / ".ssh" / "config"
    is_there = has_config(home)
    try:
        home_of_ssh = _home_of_ssh()
        files = config_options(home)
        ours = ["-l", user] if user else []
        ours += ["-p", str(port)] if port != SSH_PORT else []
        said = _run(["ssh", "-G", "-T", *files, *ours, "-o", f"IdentityFile={NO_KEY}", "--", host], host)
    except (OSError, KeyError) as error:
        if is_there:
            why = "this user is not in /etc/passwd"
            if isinstance(error, OSError):
                why = f"ssh cannot be started ({error.strerror})"
            _warn_once(f"{config} is not used: {why}")
        return {}
    if said.returncode:
        raise _refusal(host, said.stderr, shlex.join(["ssh", *files, "-G", host]))
    found: dict[str, str] = {}
    for line in said.stdout.splitlines():
        name, _, value = line.partition(" ")
        found[name] = f"{found[name]}\n{value}" if name in found else value
    moved = {name: _below(home, home_of_ssh, found[name]) for name in PATHS_BELOW_HOME if name in found}
    return found | moved


def _run(command: Sequence[str], host: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=ANSWERS_WITHIN_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        why = f"ssh has not read its configuration within {ANSWERS_WITHIN_S} s"
        raise Unreachable(f"SSH to {host}", why, "does a command after `Match exec` in ssh_config hang?") from error


def _refusal(host: str, stderr: str, check: str) -> Unreachable:
    """`check` is the command that repeats what ssh says."""
    lines = [line for line in stderr.splitlines() if "terminating, " not in line]
    cure = f"correct that; to check it: {check}"
    if found := BAD_OWNER.search(stderr):
        cure = f"chmod go-w {shlex.quote(found[1])}; if that does not help: it has to belong to you or to root"
    return Unreachable(f"SSH to {host}", f"ssh does not accept its configuration: {'; '.join(lines)}", cure)


def _below(home: Path, home_of_ssh: Path, paths: str) -> str:
    """The same paths, with those below the home folder that ssh took for ~ moved to `home`."""
    below = ".ssh" if home_of_ssh == Path("/") else ""
    return re.sub(rf"(?<!\S){re.escape(str(home_of_ssh / below))}(?=/)", lambda _: str(home / below), paths)


@cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)
