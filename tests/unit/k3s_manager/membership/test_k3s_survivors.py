"""Deciding whether a cluster may still be alive when its server does not respond."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast

import pytest

from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.membership.live_servers import find_live_servers
from homelab.model import KnownCluster, KnownServer
from support.fake_shell import FakeShell, done

ADDRESS = "192.0.2.1"
KNOWN = KnownCluster(("0123456789abcdef",), (KnownServer("k3s-server", "", (ADDRESS,)),))


@pytest.mark.parametrize(
    ("printed", "exit_code", "is_unclear"),
    [("", 7, False), ("", 28, False), ("127.0.0.1", 28, True), ("127.0.0.1", 22, True), ("", 127, True)],
    ids=["nothing listens", "no connection", "it is slow", "it is starting", "no curl"],
)
def test_server_that_accepts_connections_without_responding_may_be_alive(
    printed: str, exit_code: int, is_unclear: bool
) -> None:
    machine = FakeShell(lambda *_: done(printed, exit_code=exit_code), "k3s-server")
    servers = SimpleNamespace(
        memberships=SimpleNamespace(pve=None, rows=lambda: ()),
        guests=SimpleNamespace(find=lambda *_: ()),
        connect=lambda _: machine,
    )

    found = find_live_servers(cast(ServerPool, servers), KNOWN, None)

    assert (found.living, found.silent) == ({}, set() if is_unclear else {"k3s-server"})
    assert set(found.unclear) == ({ADDRESS} if is_unclear else set())
