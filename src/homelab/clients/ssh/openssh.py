"""Queries the OpenSSH client for the ssh_config options that apply to a machine."""

import logging
import os
import pwd
import re
import shlex
import subprocess
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from homelab.clients.ssh.host_keys import SSH_PORT
from homelab.errors import Unreachable, run_hint
from homelab.runtime.durations import format_duration

TIMEOUT_S = 30
"""Allows for ssh running `Match exec` commands and resolving names for CanonicalizeHostname."""
NO_KEY = "/dev/null/none"
"""A key that cannot exist. Naming any key makes ssh omit its default keys, some of which paramiko cannot use."""
PATHS_BELOW_HOME = ("userknownhostsfile", "identityagent")
"""The options in which ssh has already expanded ~."""
BAD_OWNER = re.compile(r"Bad owner or permissions on (.+)")

logger = logging.getLogger(__name__)


def has_config(home: Path) -> bool:
    return os.path.isfile(home / ".ssh" / "config")  # noqa: PTH113 # Path.is_file raises if a directory is not accessible


def config_options(home: Path) -> list[str]:
    """Return the options that make ssh use the config under `home`.

    Raises KeyError if the user is not in /etc/passwd.
    """
    if _passwd_home().resolve() == home.resolve():
        return []
    return ["-F", str(home / ".ssh" / "config") if has_config(home) else "none"]


def _passwd_home() -> Path:
    """Return the directory in which ssh looks for .ssh, regardless of HOME."""
    return Path(pwd.getpwuid(os.getuid()).pw_dir)


def query_ssh_config(host: str, port: int, user: str | None, home: Path) -> Mapping[str, str]:
    """Return the output of `ssh -G` for a machine, keyed by lower-case option name.

    `identityfile` has one path per line. `home` is the directory that contains .ssh. The result is empty if ssh cannot
    run on this machine. Raises Unreachable if ssh rejects its configuration.
    """
    config = home / ".ssh" / "config"
    config_exists = has_config(home)

    try:
        passwd_home = _passwd_home()
        config_args = config_options(home)
        overrides = ["-l", user] if user else []
        if port != SSH_PORT:
            overrides += ["-p", str(port)]
        result = _run(["ssh", "-G", "-T", *config_args, *overrides, "-o", f"IdentityFile={NO_KEY}", "--", host], host)
    except (OSError, KeyError) as error:
        if config_exists:
            why = "this user is not in /etc/passwd"
            if isinstance(error, OSError):
                why = f"ssh cannot be started ({error.strerror})"
            _warn_once(f"{config} is not used: {why}")
        return {}

    if result.returncode:
        raise _config_error(host, result.stderr, shlex.join(["ssh", *config_args, "-G", host]))

    options: dict[str, str] = {}
    for line in result.stdout.splitlines():
        name, _, value = line.partition(" ")
        options[name] = f"{options[name]}\n{value}" if name in options else value
    relocated = {
        name: _relocate_paths(home, passwd_home, options[name]) for name in PATHS_BELOW_HOME if name in options
    }
    return options | relocated


def _run(command: Sequence[str], host: str) -> subprocess.CompletedProcess[str]:
    try:
        return subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
        )
    except subprocess.TimeoutExpired as error:
        why = f"ssh did not finish reading its configuration within {format_duration(TIMEOUT_S)}"
        raise Unreachable(f"SSH to {host}", why, "Check whether a `Match exec` command in ssh_config hangs.") from error


def _config_error(host: str, stderr: str, check_command: str) -> Unreachable:
    """Build the error for a configuration that ssh rejects. `check_command` reproduces the message."""
    lines = [line for line in stderr.splitlines() if "terminating, " not in line]
    cure = run_hint("Fix the SSH configuration. To check it, run:", check_command)
    if match := BAD_OWNER.search(stderr):
        cure = run_hint(
            "The file must belong to you or to root, and others must not be able to write to it. Run:",
            f"chmod go-w {shlex.quote(match[1])}",
        )
    return Unreachable(f"SSH to {host}", f"ssh rejected its configuration: {'; '.join(lines)}", cure)


def _relocate_paths(home: Path, passwd_home: Path, paths: str) -> str:
    """Return the paths with `home` substituted for the directory that ssh used to expand ~."""
    subdirectory = ".ssh" if passwd_home == Path("/") else ""  # every path is below /, so only /.ssh is replaced then
    return re.sub(
        rf"(?<!\S){re.escape(str(passwd_home / subdirectory))}(?=/)", lambda _: str(home / subdirectory), paths
    )


@cache
def _warn_once(text: str) -> None:
    logger.warning("%s", text)
