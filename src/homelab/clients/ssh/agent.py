"""The keys in SSH agents. paramiko asks only the one in SSH_AUTH_SOCK, for all its keys."""

from __future__ import annotations

import socket
from collections.abc import Container
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import paramiko


ANSWERS_WITHIN_S = 30


def open_agent(path: str, wanted: Container[str | None] | None = None) -> paramiko.Agent | None:
    """The agent at this socket; with only the `wanted` public keys (base64) if they are given. None if none answers."""
    import paramiko

    class Agent(paramiko.Agent):
        def __init__(self, connection: socket.socket) -> None:
            paramiko.agent.AgentSSH.__init__(self)
            self._connect(connection)  # type: ignore[attr-defined]

        def get_keys(self) -> tuple[paramiko.AgentKey, ...]:
            return tuple(key for key in super().get_keys() if wanted is None or key.get_base64() in wanted)

    if not path:
        return None
    connection = socket.socket(socket.AF_UNIX)
    try:
        connection.settimeout(ANSWERS_WITHIN_S)
        connection.connect(path)
        agent = Agent(connection)
        connection.settimeout(None)  # a person may have to confirm that a key is used
        return agent
    except (OSError, ValueError, paramiko.SSHException):
        connection.close()
        return None


def public_keys_in(path: str) -> frozenset[str]:
    """The public keys (base64) in the agent at this socket. Also empty if it is locked or does not answer."""
    agent = open_agent(path)
    if agent is None:
        return frozenset()
    try:
        return frozenset(str(key.get_base64()) for key in agent.get_keys())
    finally:
        agent.close()
