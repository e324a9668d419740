"""The wait for a port that has just failed to answer."""

import errno
import socket
from contextlib import nullcontext, suppress
from unittest.mock import create_autospec

import pytest

from homelab.clients import silence
from homelab.clients.tcp_probe import find_listening
from support.clock import SteppingClock

SSH = ("192.0.2.1", 22)
SILENT = TimeoutError()
NO_ROUTE = OSError(errno.EHOSTUNREACH, "No route to host")
REFUSED = OSError(errno.ECONNREFUSED, "Connection refused")
OPEN = object()


@pytest.fixture
def network(monkeypatch):
    create_connection = create_autospec(socket.create_connection)
    monkeypatch.setattr(socket, "create_connection", create_connection)
    return create_connection


def list_timeouts(network):
    return [call.args[1] for call in network.call_args_list]


@pytest.mark.parametrize(
    ("answers", "pause_s", "timeouts"),
    [
        pytest.param([SILENT, SILENT, SILENT], 0, [5, 1, 1], id="stays silent"),
        pytest.param([NO_ROUTE, NO_ROUTE], 0, [5, 1], id="has no route"),
        pytest.param([REFUSED, REFUSED], 0, [5, 5], id="a refusal is an answer"),
        pytest.param([SILENT, OPEN, SILENT], 0, [5, 1, 5], id="comes back"),
        pytest.param([SILENT, REFUSED, SILENT], 0, [5, 1, 5], id="boots"),
        pytest.param([SILENT] * 4, 70, [5, 1, 5, 1], id="a short wait does not postpone the next full one"),
    ],
)
def test_only_a_port_that_was_just_silent_gets_the_short_wait(network, answers, pause_s, timeouts):
    network.side_effect = answers
    clock = SteppingClock()
    results = []

    with silence.remembering(clock):
        for _ in answers:
            try:
                results.append(silence.connect(SSH, 5))
            except OSError as error:
                results.append(error)
            clock.sleep(pause_s)

    assert (results, list_timeouts(network)) == (answers, timeouts)


@pytest.mark.parametrize(
    ("second", "is_remembering"), [(("192.0.2.1", 6443), True), (("192.0.2.2", 22), True), (SSH, False)]
)
def test_other_port_or_host_and_any_other_command_get_the_full_wait(network, second, is_remembering):
    network.side_effect = SILENT

    with silence.remembering(SteppingClock()) if is_remembering else nullcontext():
        for endpoint in (SSH, second):
            with suppress(TimeoutError):
                silence.connect(endpoint, 5)

    assert list_timeouts(network) == [5, 5]


def test_probes_in_their_own_threads_share_what_is_remembered(network):
    network.side_effect = SILENT

    with silence.remembering(SteppingClock()):
        assert find_listening([SSH]) == find_listening([SSH]) == set()

    assert list_timeouts(network) == [5, 1]
