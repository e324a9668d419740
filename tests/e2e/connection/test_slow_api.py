"""homelab waits for a slow Proxmox host instead of changing the transport."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable

import pytest
import urllib3.util.connection

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import before

PATIENCE = 0.2
"""The factor by which the run's network timeouts are shortened."""


@pytest.mark.parametrize("via", ["auto", "api"])
def test_answer_that_takes_eight_seconds_is_waited_for(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("healthy")
    before(lab, "GET /cluster/status", lambda: time.sleep(8 * PATIENCE), each=True)
    assert homelab.processes is not None
    env_file = lab.write_env(homelab.home / "lab.env")

    run = homelab.processes.run("main", ("--env", str(env_file), "--via", via), homelab.home, PATIENCE)

    assert run.exit_code == 0, run.text
    assert "CLI fallback" not in run.text
    assert {request.via for request in lab.requests if "/cluster/resources" in request.what} == {"api"}


def lose_connections(monkeypatch: pytest.MonkeyPatch, is_lost: Callable[[str, int], bool]) -> None:
    """Make API connections time out, as if the network dropped them."""
    connect = urllib3.util.connection.create_connection

    def connect_or_time_out(place, *arguments, **options):
        if is_lost(*place):
            raise TimeoutError
        return connect(place, *arguments, **options)

    monkeypatch.setattr(urllib3.util.connection, "create_connection", connect_or_time_out)


@pytest.mark.parametrize("number", [1, 2], ids=["asked-for-the-members", "asked-later"])
@pytest.mark.parametrize(("lost", "is_left"), [(1, False), (99, True)], ids=["one", "all"])
def test_slow_connection_is_retried_before_falling_back_to_ssh(
    lab: Lab, homelab: Homelab, monkeypatch: pytest.MonkeyPatch, number: int, lost: int, is_left: bool
) -> None:
    lab.reset("healthy")
    tried = []

    def is_lost(host: str, port: int) -> bool:
        is_api = host == lab.network.node(number) and port == int(lab.env["PROXMOX_PORT"])
        tried.extend([host] * is_api)
        return is_api and len(tried) <= lost

    lose_connections(monkeypatch, is_lost)

    run = homelab()

    assert (run.exit_code, f"pve{number}: using CLI fallback" in run.err) == (0, is_left), run.text
    assert len(tried) >= 2


def test_api_is_used_even_if_its_first_connection_drops_during_discovery(
    lab: Lab, homelab: Homelab, monkeypatch: pytest.MonkeyPatch
) -> None:
    lab.reset("healthy")
    connect, lost = socket.create_connection, [(lab.network.node(2), int(lab.env["PROXMOX_PORT"]))]
    is_run_over = threading.Event()

    def connect_or_lose(place, timeout, *arguments, **options):
        if place not in lost:
            return connect(place, timeout, *arguments, **options)
        lost.clear()
        is_run_over.wait(timeout)
        raise TimeoutError("timed out")

    monkeypatch.setattr(socket, "create_connection", connect_or_lose)

    run = homelab()
    is_run_over.set()

    assert (run.exit_code, lost, "CLI fallback" in run.text) == (0, [], False), run.text
