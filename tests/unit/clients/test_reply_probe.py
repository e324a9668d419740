"""Whether a program replies on a port that accepts connections. The servers are real sockets on the loopback."""

import socket
import threading
from contextlib import ExitStack

import pytest

from homelab.clients import tcp_probe
from homelab.clients.tcp_probe import has_reply

TLS_HANDSHAKE = b"\x16"
TLS_REFUSAL = b"\x15\x03\x03\x00\x02\x02\x28"


def send_banner(connection):
    connection.sendall(b"SSH-2.0-OpenSSH_9.6\r\n")


def refuse_greeting(connection):
    if connection.recv(4096).startswith(TLS_HANDSHAKE):
        connection.sendall(TLS_REFUSAL)


def hang_up(connection):
    connection.close()


@pytest.fixture
def listen():
    """Return a function that opens a port. Without a program to `reply`, only the kernel serves it."""
    with ExitStack() as stack:

        def open_port(reply=None):
            server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            if reply:
                threading.Thread(target=lambda: reply(stack.enter_context(server.accept()[0])), daemon=True).start()
            return server.getsockname()

        yield open_port


@pytest.mark.parametrize(("ssh", "tls"), [(send_banner, None), (None, refuse_greeting), (hang_up, None)])
def test_any_reply_on_either_port_is_a_sign_of_life(listen, ssh, tls):
    endpoints = [listen(ssh), listen(tls)]

    assert has_reply(endpoints, tls_port=endpoints[1][1])


def test_open_ports_are_no_sign_of_life(listen, monkeypatch):
    monkeypatch.setattr(tcp_probe, "REPLY_TIMEOUT_S", 0.05)
    endpoints = [listen(), listen()]

    assert not has_reply(endpoints, tls_port=endpoints[1][1])


def test_port_that_has_been_closed_meanwhile_shows_that_a_program_runs():
    with socket.create_server(("127.0.0.1", 0)) as server:
        endpoint = server.getsockname()

    assert has_reply([endpoint], tls_port=0)
