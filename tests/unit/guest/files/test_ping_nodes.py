"""The program that pings the other nodes, on a network that is played here."""

import json
import runpy
import socket
import subprocess
import sys
from unittest.mock import Mock

import pytest

from homelab.guest.files import ping_nodes

NODES = {f"10.42.{number}.0": f"192.0.2.{number}" for number in range(30)}
LINKS = [
    {"mtu": 1500, "addr_info": [{"local": "192.0.2.0"}]},
    {"mtu": 1450, "addr_info": [{"local": "10.42.0.0"}]},
    {"mtu": 1500},
]


def packet(sender, message):
    return b"\x45" + bytes(11) + socket.inet_aton(sender) + bytes(4) + message


@pytest.fixture
def play(monkeypatch):
    """Return a function that runs the program while `arrives` decides on each ping. It also returns the pings."""

    def run(arrives, links=LINKS):
        sent = []
        replies = []

        def sendto(message, destination):
            sent.append((destination[0], len(message) + 20))
            if arrives(*sent[-1]):
                replies.append(packet(destination[0], b"\0" + message[1:]))

        def recv(_limit):
            if not replies:
                raise TimeoutError
            return replies.pop()

        monkeypatch.setattr(ping_nodes, "time", Mock(time=lambda: 0))
        monkeypatch.setattr(ping_nodes, "subprocess", Mock(run=lambda *_, **__: Mock(stdout=json.dumps(links))))
        channel = Mock(sendto=sendto, recv=recv)
        monkeypatch.setattr(ping_nodes, "socket", Mock(socket=lambda *_: channel, inet_ntoa=socket.inet_ntoa))
        return ping_nodes.ping_nodes(NODES), sent

    return run


def refused_by_own_firewall(_address, _size):
    raise PermissionError


@pytest.mark.parametrize(
    ("arrives", "reach", "pings_per_node"),
    [
        (lambda _address, _size: True, "full", 2),
        (lambda _address, size: size < 1450, "small-packets", 3),
        (lambda address, _size: address.startswith("192."), "own-address", 5),
        (lambda _address, _size: False, "none", 6),
        (refused_by_own_firewall, "none", 6),
    ],
)
def test_each_of_the_other_nodes_gets_a_few_pings_which_tell_the_faults_apart(play, arrives, reach, pings_per_node):
    result, sent = play(arrives)

    assert result == {"source": "10.42.0.0", "mtu": 1450, "reach": dict.fromkeys(list(NODES)[1:], reach)}
    assert len(sent) == 29 * pings_per_node


def test_machine_without_an_interface_of_flannel_gives_no_result(play):
    with pytest.raises(SystemExit, match="no interface of flannel"):
        play(Mock(), LINKS[:1])


@pytest.mark.parametrize("identifier", [0, 0xF7FF, 0xF800, 0xFFFF])
def test_request_has_the_checksum_of_rfc_1071(identifier):
    assert int.from_bytes(ping_nodes.build_request(identifier, 1450), "big") % 0xFFFF == 0


@pytest.mark.parametrize("message", [b"\x08\0\0\0\0\x07\0\0", b"\0\0\0\0\0\x08\0\0", b"\x03\x01\0\0\0\x07\0\0", b""])
def test_request_or_error_or_reply_to_another_program_is_no_answer(message):
    assert ping_nodes.parse_reply(packet("10.42.1.0", message), 7) is None


@pytest.fixture
def run_program(monkeypatch):
    """Return a function that runs the file as a VM does, on a network that answers nothing."""
    monkeypatch.setattr(subprocess, "run", lambda *_, **__: Mock(stdout=json.dumps(LINKS)))
    monkeypatch.setattr(socket, "socket", lambda *_: Mock(recv=Mock(side_effect=TimeoutError)))

    def run(*arguments):
        monkeypatch.setattr(sys, "argv", ["ping_nodes.py", *arguments])
        runpy.run_path(ping_nodes.__file__, run_name="__main__")

    return run


def test_program_takes_pairs_of_addresses_and_prints_json(run_program, capsys):
    run_program("print", "10.42.0.0,192.0.2.0", "10.42.1.0,192.0.2.1")

    assert json.loads(capsys.readouterr().out) == {"source": "10.42.0.0", "mtu": 1450, "reach": {"10.42.1.0": "none"}}


@pytest.mark.parametrize("arguments", [[], ["10.42.0.0,192.0.2.0"]])
def test_program_without_its_action_prints_the_usage(run_program, arguments):
    with pytest.raises(SystemExit, match="usage"):
        run_program(*arguments)
