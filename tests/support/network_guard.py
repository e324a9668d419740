"""Keeps this process from reaching anything beyond loopback. It does not cover the programs that a test starts."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Any

import pytest

ADDRESS_POSITIONS = {"connect": 0, "connect_ex": 0, "sendto": -1, "sendmsg": 3}
"""The methods of a socket that take a destination, and its position among their arguments."""
LOOKUPS = ("getaddrinfo", "gethostbyname", "gethostbyname_ex")


class NetworkGuard:
    """Refuses connections and name lookups, and remembers them, because the code under test may catch the error."""

    def __init__(self) -> None:
        self._attempts: list[str] = []

    def install(self, patch: pytest.MonkeyPatch) -> None:
        """Guard all sockets and lookups until `patch` is undone."""
        for name in ADDRESS_POSITIONS:
            patch.setattr(socket.socket, name, self._guard_method(name, getattr(socket.socket, name)))
        for name in LOOKUPS:
            patch.setattr(socket, name, self._guard_lookup(getattr(socket, name)))

        # A proxy on loopback would pass requests on to the network.
        for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
            patch.delenv(variable)

    def fail_if_used(self) -> None:
        """Fail the current test if anything was refused since the last call."""
        attempts, self._attempts = self._attempts, []
        if attempts:
            pytest.fail(
                f"A unit test must not reach the network, but this one tried: {', '.join(dict.fromkeys(attempts))}. "
                "Replace the client with a mock, use a loopback address, or call support.names.without_name_server.",
                pytrace=False,
            )

    def _guard_method(self, name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        position = ADDRESS_POSITIONS[name]

        def guarded(channel: socket.socket, *arguments: Any) -> Any:
            address = arguments[position] if position < len(arguments) else None
            if address and channel.family in (socket.AF_INET, socket.AF_INET6) and not _is_loopback(address[0]):
                self._attempts.append(f"{name} {address[0]} port {address[1]}")
                raise OSError(errno.EHOSTUNREACH, os.strerror(errno.EHOSTUNREACH))
            return method(channel, *arguments)

        return guarded

    def _guard_lookup(self, look_up: Callable[..., Any]) -> Callable[..., Any]:
        def guarded(host: str | bytes | None, *arguments: Any, **options: Any) -> Any:
            if host and not _is_loopback(host) and _parse_address(host) is None:
                self._attempts.append(f"look up {os.fsdecode(host)}")
                raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
            return look_up(host, *arguments, **options)

        return guarded


def _is_loopback(host: str | bytes) -> bool:
    address = _parse_address(host)
    return address.is_loopback if address else os.fsdecode(host) == "localhost"


def _parse_address(host: str | bytes) -> IPv4Address | IPv6Address | None:
    """Return the IP address, or None for a name."""
    try:
        return ip_address(os.fsdecode(host))
    except ValueError:
        return None
