"""The port map. It patches the sockets of a whole process, so each test starts one."""

import os
import subprocess
import sys
import textwrap

import pytest

from pvelab import port_map

pytestmark = pytest.mark.quick

START = """
import errno, socket, subprocess, sys
from pvelab import port_map
port_map.start_if_needed()
PLACE, NEIGHBOUR = ("127.251.1.1", 8006), ("127.251.1.2", 8006)
"""


@pytest.fixture
def run(tmp_path):
    def run_program(program, switch="1"):
        variables = {"PYTHONPATH": os.pathsep.join(sys.path), "TMPDIR": str(tmp_path), port_map.SWITCH: switch}
        command = [sys.executable, "-c", START + textwrap.dedent(program)]
        ended = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120, check=False)
        assert ended.returncode == 0, ended.stderr
        return ended.stdout.strip()

    return run_program


def test_without_the_switch_only_a_system_other_than_linux_is_mapped(run):
    assert run("print(port_map.folder is None)", switch="") == str(sys.platform == "linux")


def test_two_addresses_with_the_same_port_reach_their_own_servers_on_one_address(run):
    program = """
        servers = {place: socket.create_server(place) for place in (PLACE, NEIGHBOUR)}
        for place, server in servers.items():
            peer = socket.create_connection(place).getpeername()
            print(peer[0], peer == server.getsockname())
    """
    assert run(program).splitlines() == ["127.0.0.1 True"] * 2


def test_address_is_taken_until_it_is_closed_and_then_refuses_connections(run):
    program = """
        server = socket.create_server(PLACE)
        try:
            socket.create_server(PLACE)
        except OSError as error:
            print(errno.errorcode[error.errno])
        server.close()
        print(errno.errorcode[socket.socket().connect_ex(PLACE)])
        server = socket.create_server(PLACE)
        print(socket.socket().connect_ex(PLACE))
    """
    assert run(program).split() == ["EADDRINUSE", "ECONNREFUSED", "0"]


def test_child_process_follows_the_map_which_is_removed_at_the_end(run, tmp_path):
    program = """
        server = socket.create_server(PLACE)
        child = f"import socket; socket.create_connection({PLACE}).send(b'hello')"
        subprocess.run([sys.executable, "-c", child], env={"PYTHONPATH": port_map.python_path()}, check=True)
        print(server.accept()[0].recv(5).decode())
    """
    assert run(program) == "hello"
    assert list(tmp_path.iterdir()) == []


def test_proxy_for_ssh_hands_over_a_connection_or_says_that_it_was_refused(run):
    program = """
        server = socket.create_server(PLACE)
        ours, theirs = socket.socketpair()
        for host, port in (NEIGHBOUR, PLACE):
            proxy = [sys.executable, "-I", "-S", port_map.folder / port_map.COPY_NAME, host, str(port)]
            subprocess.run(proxy, stdout=theirs, stderr=sys.stdout)
        (descriptor,) = socket.recv_fds(ours, 1, 1)[1]
        print(socket.socket(fileno=descriptor).getpeername() == server.getsockname())
    """
    assert run(program) == "ssh: connect to host 127.251.1.2 port 8006: Connection refused\nTrue"
