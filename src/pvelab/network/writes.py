"""Classifies requests as reads or writes, regardless of their result. Anything unknown counts as a write."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Sequence
from functools import lru_cache

from pvelab.shell.command_line import Refused, parse

_READING_POSTS = re.compile(r"/nodes/[^/]+/qemu/\d+/agent/(ping|get-\S+|network-get-interfaces|info|fsfreeze-status)$")
_ASSIGNMENT = re.compile(r"[A-Za-z_]\w*=")

_ALARM = "sh -s homelab-alarm"
"""The silence alarm is a timer and a folder in /run, which even an idle run renews."""

_READERS = frozenset(
    {"blkid", "cat", "cd", "cmp", "date", "df", "dpkg-query", "du", "echo", "exit", "false", "findmnt", "grep"}
    | {"hostname", "journalctl", "ls", "lsblk", "ping", "printf", "sleep", "stat", "sync", "tail"}
    | {"sha256sum", "sha512sum"}
    | {"blockdev", "getent", "lvs", "partx", "true", "uname", "wc", "whoami"}
)
_READING_VERBS: dict[str, frozenset[str]] = {
    "apt-mark": frozenset({"showmanual"}),
    "cloud-init": frozenset({"status"}),
    "ip": frozenset({"a", "addr", "address", "neigh", "neighbour", "route"}),
    "kubectl": frozenset({"get", "version", "describe", "config", "cluster-info", "api-resources", "logs"}),
    "pvesh": frozenset({"get", "ls", "usage"}),
    "pvesm": frozenset({"status", "list", "path"}),
    "qm": frozenset({"status", "config", "list", "pending", "showcmd", "listsnapshot"}),
    "systemctl": frozenset({"is-active", "is-enabled", "is-system-running", "show", "cat"}),
    "zfs": frozenset({"list"}),
}


def is_api_write(method: str, path: str) -> bool:
    """Does METHOD path (without /api2/json) change anything on Proxmox?"""
    return method not in ("GET", "HEAD") and not (method == "POST" and _READING_POSTS.fullmatch(path))


def is_alarm(command_line: str) -> bool:
    """Does a command line only set or remove the silence alarm on a node?"""
    return command_line.endswith(_ALARM)


@lru_cache(maxsize=2048)
def is_command_write(command_line: str) -> bool:
    """Does a command line change anything on the machine, on Proxmox or in k3s?"""
    if is_alarm(command_line):
        return False
    try:
        commands = [command for _, pipeline in parse(command_line) for command in pipeline]
    except Refused:
        return True
    targets = [name for one in commands for sign, name in one.redirections if sign not in ("<", "2>&1")]
    return is_program_write([], targets) or any(is_program_write(shlex.split(" ".join(one.words))) for one in commands)


def is_program_write(argv: Sequence[str], targets: Sequence[str] = ()) -> bool:
    """Does a program with these arguments, its output going to these files, change anything?"""
    return any(target != "/dev/null" for target in targets) or _writes(_plain(argv))


def _plain(words: Sequence[str]) -> list[str]:
    """Strip leading assignments, and sudo and env with their options, from a command."""
    left = list(words)
    while left and (left[0] in ("sudo", "env") or left[0].startswith("-") or _ASSIGNMENT.match(left[0])):
        left.pop(0)
    return left


def _writes(words: Sequence[str]) -> bool:
    if not words:
        return False
    name, rest = words[0].rsplit("/", 1)[-1], list(words[1:])
    if name == "k3s" and rest[:1] == ["kubectl"]:
        name, rest = "kubectl", rest[1:]
    special = _SPECIAL.get(name)
    if special:
        return special(rest)
    if name in _READING_VERBS:
        return _verb(rest) not in _READING_VERBS[name]
    return name not in _READERS


def _verb(words: list[str]) -> str:
    """The first word that is not an option; an option with its value apart counts as two options."""
    position = 0
    while position < len(words) and words[position].startswith("-"):
        if words[position] in ("-n", "--namespace", "--kubeconfig", "--context"):
            position += 1
        position += 1
    return words[position] if position < len(words) else (words[0] if words else "")


def _curl_writes(words: list[str]) -> bool:
    saves = any(word in ("-o", "-O", "--output", "--remote-name") for word in words) and "/dev/null" not in words
    sends = any(word in ("-X", "-d", "--data", "-T", "--request") for word in words)
    return saves or (sends and "GET" not in words)


def _k3s_writes(words: list[str]) -> bool:
    lists = (["token", "list"], ["etcd-snapshot", "ls"], ["etcd-snapshot", "list"])
    return words[:1] != ["--version"] and words[1:] != ["--help"] and words[:2] not in lists


def _qm_writes(words: list[str]) -> bool:
    if words[:1] == ["guest"]:
        return words[1:2] != ["cmd"] or "fsfreeze-thaw" in words
    if words[:2] == ["cloudinit", "dump"]:
        return False
    return _verb(words) not in _READING_VERBS["qm"]


def _dd_writes(words: list[str]) -> bool:
    return any(word.startswith("of=") and word != "of=/dev/null" for word in words)


def _find_writes(words: list[str]) -> bool:
    return "-delete" in words


def _python_writes(words: list[str]) -> bool:
    """homelab's programs for guests only read when their action is `print`."""
    return words[:3] != ["-I", "-", "print"]


def _bash_writes(words: list[str]) -> bool:
    return words[:-1] != ["-o", "pipefail", "-c"] or is_command_write(words[-1])


_SPECIAL: dict[str, Callable[[list[str]], bool]] = {
    **dict.fromkeys(("gzip", "lzop", "zstd"), lambda words: words[:1] != ["-dc"]),
    "bash": _bash_writes,
    "curl": _curl_writes,
    "dd": _dd_writes,
    "find": _find_writes,
    "k3s": _k3s_writes,
    "python3": _python_writes,
    "qm": _qm_writes,
    "timeout": lambda words: _writes(_plain(words[1:])),
    "rsync": lambda words: words != ["--version"],
}
