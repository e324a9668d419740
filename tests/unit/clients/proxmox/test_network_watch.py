"""Whether a run's failures are those of this machine's own network."""

import errno
import socket
from contextlib import suppress
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.offline import NetworkWatch
from homelab.runtime import activity
from unit.builders import CONFIG

NO_NETWORK = OSError(errno.ENETUNREACH, "Network is unreachable")


@pytest.mark.parametrize(
    ("route_errors", "has_changed", "was_cut_off"),
    [
        ([NO_NETWORK], False, True),
        ([NO_NETWORK, None], False, True),
        ([NO_NETWORK], True, False),
        ([None], False, False),
    ],
    ids=["lost", "back-before-the-end", "lost-after-a-change", "host-is-down"],
)
def test_only_a_run_without_a_route_and_without_changes_was_cut_off(
    monkeypatch, route_errors, has_changed, was_cut_off
):
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    watch = NetworkWatch(CONFIG)

    with activity.handle_records(watch):
        if has_changed:
            activity.mark_change()
        for error in route_errors:
            monkeypatch.setattr(socket.socket, "connect", Mock(side_effect=error))
            with suppress(TimeoutError), activity.log_request("pve1", "GET /version"):
                raise TimeoutError

    assert watch.was_cut_off() == was_cut_off
