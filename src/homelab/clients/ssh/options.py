"""The options for logging in to a machine, from ssh_config and `.env`."""

from __future__ import annotations

import os
import re
import shlex
import socket
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from homelab.clients.ssh.host_keys import KnownHosts
from homelab.clients.ssh.openssh import NO_KEY, ssh_options

if TYPE_CHECKING:
    from collections.abc import Mapping


GLOBAL_KNOWN_HOSTS = "/etc/ssh/ssh_known_hosts /etc/ssh/ssh_known_hosts2"


class HostOptions(NamedTuple):
    """The options for logging in to one machine. `proxy` is the ProxyCommand, or empty.

    `agent` is the socket of the SSH agent, or empty; unless `asks_agent`, it is only asked for the keys in `key_files`.
    Those in `unreadable` are left out, as by ssh.
    """

    host: str
    port: int
    user: str
    key_files: tuple[Path, ...]
    asks_agent: bool
    agent: str
    proxy: str
    known_hosts: KnownHosts
    unreadable: tuple[Path, ...] = ()


class SshSettings(NamedTuple):
    """The SSH settings of `.env`. `home` holds .ssh. `trusted` is the known_hosts file of the `trust` command."""

    user: str | None
    key_path: Path | None
    known_hosts: Path | None
    home: Path
    trusted: Path | None = None


def host_options(host: str, port: int, settings: SshSettings) -> HostOptions:
    """Combine ssh_config with our own settings, which take precedence.

    Raises Unreachable if ssh_config is invalid.
    """
    found = ssh_options(host, port, settings.user, settings.home)
    files = _known_hosts_files(found, settings)
    real_host = found.get("hostname", host)
    real_port = int(found.get("port", port))
    user = found.get("user", settings.user or "root")
    tokens = {"%": "%", "d": str(settings.home), "h": real_host, "n": host, "p": str(real_port), "r": user}
    tokens |= {"l": socket.gethostname(), "u": os.environ.get("LOGNAME") or os.environ.get("USER", "")}
    keys = _keys(found, settings, tokens)
    is_chosen = settings.key_path is not None
    unreadable = () if is_chosen else tuple(key for key in keys if not os.access(key, os.R_OK))
    return HostOptions(
        host=real_host,
        port=real_port,
        user=user,
        key_files=tuple(key for key in keys if key not in unreadable),
        asks_agent=not is_chosen and found.get("identitiesonly") != "yes",
        agent=_agent(found.get("identityagent", "")),
        proxy=_proxy(found, tokens),
        known_hosts=KnownHosts(
            files=files,
            writable=files[0],
            alias=found.get("hostkeyalias", ""),
            accepts_new=found.get("stricthostkeychecking") in ("accept-new", "false"),
        ),
        unreadable=unreadable,
    )


def _with_tokens(text: str, tokens: Mapping[str, str]) -> str:
    """Replace tokens such as %h, which `ssh -G` leaves in some options."""
    return re.sub("%(.)", lambda token: tokens.get(token[1], token[0]), text)


def _known_hosts_files(found: Mapping[str, str], settings: SshSettings) -> tuple[Path, ...]:
    """The known_hosts files to read; new keys are added to the first one."""
    users = _paths(found.get("userknownhostsfile", "~/.ssh/known_hosts ~/.ssh/known_hosts2"), settings.home)
    systems = _paths(found.get("globalknownhostsfile", GLOBAL_KNOWN_HOSTS), settings.home)
    return tuple(path for path in (settings.known_hosts, *users, *systems, settings.trusted) if path)


def _paths(text: str, home: Path) -> list[Path]:
    """The files of an option. ssh prints names with spaces without their quotes."""
    names = re.split(r"\s+(?=[~/])", text)
    return [Path("/dev/null") if name == "none" else _path(name, home) for name in names]


def _path(name: str, home: Path) -> Path:
    return home / name[2:] if name.startswith("~/") else Path(name)


def _keys(found: Mapping[str, str], settings: SshSettings, tokens: Mapping[str, str]) -> tuple[Path, ...]:
    """The private keys that are there; if SSH_KEY_PATH is set, only that one."""
    if settings.key_path is not None:
        return (settings.key_path,)
    names = [name for name in found.get("identityfile", "").splitlines() if name != NO_KEY]
    named = [_path(os.path.expandvars(_with_tokens(name, tokens)), settings.home) for name in names]
    # Path.is_file() raises an error if the folder may not be entered.
    return tuple(path for path in named or _usual_keys(settings.home) if os.path.isfile(path))  # noqa: PTH113


def _agent(identity_agent: str) -> str:
    """The socket of the agent that ssh_config names, such as 1Password's, else that of SSH_AUTH_SOCK."""
    if identity_agent == "none":
        return ""
    named = "$SSH_AUTH_SOCK" if identity_agent in ("", "SSH_AUTH_SOCK") else identity_agent.replace("%d", "~")
    path = os.path.expandvars(os.path.expanduser(named))  # noqa: PTH111 # the text may begin with a variable
    return "" if path.startswith("$") else path


def _usual_keys(home: Path) -> list[Path]:
    return [home / ".ssh" / f"id_{kind}" for kind in ("ed25519", "ecdsa", "rsa")]


def _proxy(found: Mapping[str, str], tokens: Mapping[str, str]) -> str:
    """The ProxyCommand; for ProxyJump the equivalent `ssh -W` command, as OpenSSH runs it. Empty if neither is set."""
    if "proxycommand" in found:
        return _with_tokens(found["proxycommand"], tokens)
    if "proxyjump" not in found:
        return ""
    *before, last = found["proxyjump"].split(",")
    via = ["-J", ",".join(before)] if before else []
    jump, colon, jump_port = last.rpartition(":")
    if not colon or last.endswith("]"):
        jump = last
        jump_port = ""
    at_port = ["-p", jump_port] if jump_port else []
    to = f"[{tokens['h']}]:{tokens['p']}"
    return shlex.join(["ssh", *via, *at_port, "-W", to, re.sub(r"[\[\]]", "", jump)])
