"""ssh from one node to another, as root. The nodes' keys are in /etc/pve. Source: SSHInfo.pm of pve-cluster."""

from __future__ import annotations

import getopt
from collections.abc import Sequence
from dataclasses import dataclass

from pvelab.network.machines import Process, UsageError
from pvelab.proxmox.state import Node, World
from pvelab.shell.command_line import Terminal, passed_on

FAILED = 255
OPTIONS = frozenset(
    {"BatchMode", "ConnectTimeout", "GlobalKnownHostsFile", "HostKeyAlias", "ServerAliveCountMax"}
    | {"ServerAliveInterval", "UserKnownHostsFile"}
)


class NotConnected(Exception):
    """The login has failed. The text is OpenSSH's."""


@dataclass(frozen=True, slots=True)
class Login:
    """What the arguments of ssh ask for."""

    address: str
    alias: str
    known_hosts_path: str
    line: str


async def ssh(world: World, node: Node, process: Process) -> int:
    """ssh [-e none] [-o OPTION=VALUE...] root@ADDRESS WORD..."""
    login = read_login(process.argv[1:])
    try:
        there = connect(world, node, login)
    except NotConnected as failure:
        process.print_error(str(failure))
        return FAILED
    terminal = Terminal(there, "root", process.stdin, passed_on(process, process.out), passed_on(process, process.err))
    return await terminal.run(login.line)


def read_login(arguments: Sequence[str]) -> Login:
    """Read the arguments of ssh, which joins the words of the command without quoting them. Raises UsageError."""
    try:
        given, words = getopt.getopt(list(arguments), "e:o:")
    except getopt.GetoptError as refused:
        raise UsageError(f"pvelab does not implement ssh -{refused.opt}", FAILED) from None
    options = dict(value.partition("=")[::2] for flag, value in given if flag == "-o")
    if unknown := sorted(options.keys() - OPTIONS):
        raise UsageError(f"pvelab does not implement ssh -o {unknown[0]}", FAILED)
    if len(words) < 2 or not words[0].startswith("root@"):
        raise UsageError("pvelab implements only ssh root@ADDRESS COMMAND", FAILED)

    address = words[0].removeprefix("root@")
    known_hosts_path = options.get("UserKnownHostsFile", "/root/.ssh/known_hosts")
    return Login(address, options.get("HostKeyAlias", address), known_hosts_path, " ".join(words[1:]))


def connect(world: World, node: Node, login: Login) -> Node:
    """Return the node that accepts the login. Raises NotConnected."""
    there = next((one for one in world.nodes.values() if one.address == login.address), None)
    failed = f"ssh: connect to host {login.address} port 22"
    if there is None or not can_reach(world, node, there):
        raise NotConnected(f"{failed}: No route to host")
    if there.ssh != "answers":
        raise NotConnected(f"{failed}: Connection {'refused' if there.ssh == 'refuses' else 'timed out'}")

    known = node.files.read(login.known_hosts_path).decode() if node.files.is_file(login.known_hosts_path) else ""
    if f"{login.alias} {there.host_key}" not in known.splitlines():
        raise NotConnected("Host key verification failed.")
    if not (there.has_config and there.accounts["root"].authorized_keys):
        raise NotConnected(f"root@{login.address}: Permission denied (publickey,password).")
    return there


def can_reach(world: World, node: Node, there: Node) -> bool:
    """Return whether packets get from one node to the other."""
    if there is node:
        return True
    return there.is_up and not (world.is_split or node.isolation or there.isolation)
