"""Finds out which TCP endpoints are reachable, in parallel background threads."""

from __future__ import annotations

import errno
import os
import selectors
import socket
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import cast

from homelab.model.settings import is_address

CONNECT_TIMEOUT_S = 5.0
NAME_NOT_KNOWN = "name not known"
NAME_NOT_ANSWERED = "the name server does not answer"
POLL_INTERVAL_S = 0.2
"""How often to check for attempts that have timed out."""

Endpoint = tuple[str, int]
"""Host and port."""


@dataclass(slots=True)
class Probes:
    """Tries to connect to endpoints and stores the results. Uses real time, also in tests with a simulated clock."""

    timeout_s: float = CONNECT_TIMEOUT_S
    _trouble: dict[Endpoint, str] = field(default_factory=dict)
    _address: dict[Endpoint, str] = field(default_factory=dict)
    _started: set[Endpoint] = field(default_factory=set)
    _looked_up: set[str] = field(default_factory=set)
    _changed: threading.Condition = field(default_factory=threading.Condition)
    _started_at: float = field(default_factory=time.monotonic)

    def start(self, endpoints: Iterable[Endpoint]) -> None:
        """Start connecting to endpoints that have not been tried yet, which begins the time limit anew.

        Each host name is resolved once.
        """
        ports: dict[str, list[int]] = {}
        for host, port in dict.fromkeys(endpoints):
            if (host, port) not in self._started:
                self._started.add((host, port))
                ports.setdefault(host, []).append(port)
        if ports:
            self._started_at = time.monotonic()  # a question about a host key may have taken long
        known = {(host, port): [host] for host in ports if is_address(host) for port in ports[host]}
        if known:
            _in_background(self._connect, known)
        for host, its_ports in ports.items():
            if not is_address(host):
                _in_background(self._look_up, host, its_ports)

    def wait_until(self, is_enough: Callable[[], bool], limit_s: float | None = None) -> bool:
        """Wait until `is_enough` returns True, at most for limit_s, and until timeout_s after the last `start`."""
        ends_at = self._started_at + self.timeout_s
        if limit_s is not None:
            ends_at = min(ends_at, time.monotonic() + limit_s)
        with self._changed:
            return self._changed.wait_for(is_enough, max(ends_at - time.monotonic(), 0))

    def try_again(self, endpoints: Collection[Endpoint]) -> None:
        """Connect to these once more, all at once, and wait for the result."""
        second = Probes(self.timeout_s)
        second.start(endpoints)
        second.wait_until(second.all_done)
        for endpoint, address in dict(second._address).items():
            self._address[endpoint] = address
            self._note(endpoint, "")

    def is_silent(self, endpoint: Endpoint) -> bool:
        """Has it neither accepted nor refused the connection so far?"""
        return self.trouble(endpoint) == self._no_answer

    def is_open(self, endpoint: Endpoint) -> bool:
        return self._trouble.get(endpoint) == ""

    def address(self, endpoint: Endpoint) -> str | None:
        """The IP address to which an open endpoint was connected."""
        return self._address.get(endpoint)

    def is_done(self, endpoint: Endpoint) -> bool:
        return endpoint in self._trouble

    def all_done(self) -> bool:
        return len(self._trouble) == len(self._started)

    def trouble(self, endpoint: Endpoint) -> str:
        """Why the connection to an endpoint failed."""
        is_looked_up = is_address(endpoint[0]) or endpoint[0] in self._looked_up
        return self._trouble.get(endpoint, self._no_answer if is_looked_up else NAME_NOT_ANSWERED)

    def is_unresolved(self, endpoint: Endpoint) -> bool:
        return self.trouble(endpoint) in (NAME_NOT_KNOWN, NAME_NOT_ANSWERED)

    def _look_up(self, host: str, ports: Sequence[int]) -> None:
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError):
            for port in ports:
                self._note((host, port), NAME_NOT_KNOWN)
            return
        addresses = list(dict.fromkeys(str(entry[4][0]) for entry in found))
        self._looked_up.add(host)
        self._connect({(host, port): addresses for port in ports})

    def _connect(self, places: Mapping[Endpoint, Sequence[str]]) -> None:
        """Try all addresses of all endpoints at once; the first one that answers is taken."""
        left = {endpoint: len(addresses) for endpoint, addresses in places.items()}

        def note_failure(endpoint: Endpoint, trouble: str) -> None:
            left[endpoint] -= 1
            if left[endpoint] == 0:
                self._note(endpoint, trouble)

        with selectors.DefaultSelector() as connecting:
            for endpoint, addresses in places.items():
                for address in addresses:
                    try:
                        attempt = begin_connecting(address, endpoint[1])
                    except OSError as error:
                        note_failure(endpoint, (error.strerror or str(error)).lower())
                    else:
                        ends_at = time.monotonic() + self.timeout_s
                        connecting.register(attempt, selectors.EVENT_WRITE, (endpoint, address, ends_at))
            while connecting.get_map():
                now = time.monotonic()
                ended = {key.fd for key, _ in connecting.select(POLL_INTERVAL_S)}
                for key in list(connecting.get_map().values()):
                    endpoint, address, ends_at = key.data
                    if key.fd not in ended and now < ends_at:
                        continue
                    attempt = cast(socket.socket, key.fileobj)
                    number = attempt.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) if key.fd in ended else None
                    connecting.unregister(attempt)
                    attempt.close()
                    if number != 0:
                        note_failure(endpoint, self._no_answer if number is None else os.strerror(number).lower())
                    elif not self.is_done(endpoint):
                        self._address[endpoint] = address
                        self._note(endpoint, "")

    @property
    def _no_answer(self) -> str:
        return f"no answer within {self.timeout_s:.0f} s"

    def _note(self, endpoint: Endpoint, trouble: str) -> None:
        with self._changed:
            if not self.is_open(endpoint):  # by a second attempt
                self._trouble[endpoint] = trouble
            self._changed.notify_all()


def begin_connecting(address: str, port: int) -> socket.socket:
    """A non-blocking socket that becomes writable once it is connected or has failed. Raises OSError."""
    family, kind, _, _, place = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM)[0]
    attempt = socket.socket(family, kind)
    attempt.setblocking(False)
    number = attempt.connect_ex(place)
    if number not in (0, errno.EINPROGRESS):
        attempt.close()
        raise OSError(number, os.strerror(number))
    return attempt


def first_resolvable(names: Sequence[str], limit_s: float) -> str:
    """The first of these names that can be resolved within limit_s; empty if none can. Connects to nothing."""
    is_resolved: dict[str, bool] = {}
    ended = {name: threading.Event() for name in names}

    def look_up(name: str) -> None:
        with suppress(OSError, UnicodeError):
            is_resolved[name] = bool(socket.getaddrinfo(name, None, type=socket.SOCK_STREAM))
        ended[name].set()

    for name in names:
        _in_background(look_up, name)
    ends_at = time.monotonic() + limit_s
    for name in names:
        ended[name].wait(max(ends_at - time.monotonic(), 0))
        if is_resolved.get(name):
            return name
    return ""


def _in_background(work: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()
