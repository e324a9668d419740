"""Fails every unit test that tries to reach the network."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from pvelab import port_map
from support.network_guard import NetworkGuard


@pytest.fixture(scope="module", autouse=True)
def network_guard() -> Iterator[NetworkGuard]:
    """Guard a whole module, so that its shared fixtures are covered too."""
    port_map.start_if_needed()  # if it started later, removing the guard would remove its patches too
    guard = NetworkGuard()
    with pytest.MonkeyPatch.context() as patch:
        guard.install(patch)
        yield guard
    guard.fail_if_used()


@pytest.fixture(autouse=True)
def no_network(network_guard: NetworkGuard) -> Iterator[None]:
    yield
    network_guard.fail_if_used()
