"""Deciding whether a cluster may still be alive when its server does not respond."""

from __future__ import annotations

from types import SimpleNamespace
from typing import cast
from unittest.mock import Mock

import pytest

from homelab.errors import Refused, Unreachable
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.membership.live_servers import find_live_servers
from homelab.model import TAG_AGENT, TAG_SERVER, KnownCluster, KnownServer, VmRow
from support.fake_shell import FakeShell, done
from unit.builders import vm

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


def test_server_is_asked_at_its_next_address_if_the_connection_breaks() -> None:
    machines = {
        ADDRESS: FakeShell(Mock(side_effect=Unreachable("SSH to k3s-server"))),
        "192.0.2.2": FakeShell(lambda *_: done(exit_code=7)),
    }
    servers = Mock(memberships=Mock(rows=list), guests=Mock(find=lambda *_: ()), connect=machines.get)
    known = KNOWN._replace(servers=(KnownServer("k3s-server", "", tuple(machines)),))

    found = find_live_servers(servers, known, None)

    assert (found.living, found.silent, found.unclear) == ({}, {"k3s-server"}, {})


@pytest.mark.parametrize(
    ("tag", "is_running", "errors"),
    [
        (TAG_SERVER, False, ["VM a (vmid=107) is a server of the cluster and is not responding"]),
        (TAG_AGENT, False, []),
        (TAG_AGENT, True, ["the guest agent is not running"]),
    ],
    ids=["stopped-server", "stopped-agent", "no-guest-agent"],
)
def test_member_vm_that_cannot_be_asked_may_hide_a_cluster_unless_it_is_a_stopped_agent(
    tag: str, is_running: bool, errors: list[str]
) -> None:
    no_agent = Refused("the guest agent is not running", "", status=500)
    pve = Mock(vm_config=lambda *_: vm({"tags": tag}).config, agent_exec=Mock(side_effect=no_agent))
    servers = Mock(memberships=Mock(pve=pve, rows=lambda: [VmRow(107, "pve1", "a", is_running=is_running)]))

    found = find_live_servers(servers, None, None)

    assert [error.what for error in found.unclear.values()] == errors
