"""A unit test fails if it tries to reach the network.

Mocks replace the real calls underneath the guard, so no packet leaves even if the guard is broken.
"""

import os
import socket
from contextlib import suppress
from unittest.mock import Mock

import pytest

from support.network_guard import NetworkGuard

REAL_CALLS = {
    socket.socket: ("connect", "connect_ex", "sendto", "sendmsg"),
    socket: ("getaddrinfo", "gethostbyname", "gethostbyname_ex"),
}
SENDS = {"connect": (), "connect_ex": (), "sendto": (b"data",), "sendmsg": ([b"data"], [], 0)}
"""Each method, with the arguments that precede the address."""


@pytest.fixture
def real(monkeypatch):
    """Replace the real calls, and return their mocks by name."""
    mocks = {}
    for owner, names in REAL_CALLS.items():
        for name in names:
            mocks[name] = Mock(spec=[])
            monkeypatch.setattr(owner, name, mocks[name])
    return mocks


@pytest.fixture
def guard(real, monkeypatch):  # noqa: ARG001
    guard = NetworkGuard()
    guard.install(monkeypatch)
    return guard


def send(method, family, *arguments):
    getattr(socket.socket, method)(Mock(spec=["family"], family=family), *arguments)


@pytest.mark.parametrize("method", SENDS)
@pytest.mark.parametrize(
    ("family", "host"),
    [(socket.AF_INET, "192.0.2.1"), (socket.AF_INET6, "2001:db8::1"), (socket.AF_INET, "127.0.0.1.invalid")],
)
def test_destination_beyond_loopback_is_refused_and_fails_the_test(guard, real, method, family, host):
    with pytest.raises(OSError, match="No route to host"):
        send(method, family, *SENDS[method], (host, 22))

    real[method].assert_not_called()
    with pytest.raises(pytest.fail.Exception, match=f"{method} {host} port 22"):
        guard.fail_if_used()


@pytest.mark.parametrize("method", SENDS)
@pytest.mark.parametrize(
    ("family", "address"),
    [
        (socket.AF_INET, ("127.8.0.3", 22)),
        (socket.AF_INET, ("localhost", 22)),
        (socket.AF_INET6, ("::1", 22, 0, 0)),
        (socket.AF_UNIX, "agent.sock"),
    ],
)
def test_local_destination_is_reached(guard, real, method, family, address):
    send(method, family, *SENDS[method], address)

    assert real[method].call_args.args[1:] == (*SENDS[method], address)
    guard.fail_if_used()


def test_message_on_a_connected_socket_is_sent(guard, real):
    send("sendmsg", socket.AF_INET, [b"data"])

    real["sendmsg"].assert_called_once()
    guard.fail_if_used()


@pytest.mark.parametrize("function", REAL_CALLS[socket])
@pytest.mark.parametrize("name", ["pve1.invalid", b"pve1.invalid"])
def test_lookup_of_a_name_is_refused_and_fails_the_test(guard, real, function, name):
    with pytest.raises(socket.gaierror):
        getattr(socket, function)(name)

    real[function].assert_not_called()
    with pytest.raises(pytest.fail.Exception, match=r"look up pve1\.invalid"):
        guard.fail_if_used()


@pytest.mark.parametrize("host", ["localhost", "192.0.2.1", "fe80::1%eth0", None])
def test_lookup_that_needs_no_name_server_is_answered(guard, real, host):
    socket.getaddrinfo(host, 22, type=socket.SOCK_STREAM)

    real["getaddrinfo"].assert_called_once_with(host, 22, type=socket.SOCK_STREAM)
    guard.fail_if_used()


def test_caught_error_fails_one_test_and_not_the_next(guard):
    with suppress(OSError):
        send("connect", socket.AF_INET, ("192.0.2.1", 22))

    with pytest.raises(pytest.fail.Exception):
        guard.fail_if_used()
    guard.fail_if_used()


def test_proxy_on_loopback_is_not_used(monkeypatch):
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:3128")

    NetworkGuard().install(monkeypatch)

    assert "HTTPS_PROXY" not in os.environ


def test_unit_test_is_guarded_without_asking_for_it(request):
    modules = {getattr(owner, name).__module__ for owner, names in REAL_CALLS.items() for name in names}

    assert modules == {NetworkGuard.__module__}
    assert "no_network" in request.fixturenames
