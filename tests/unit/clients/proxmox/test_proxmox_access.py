"""Reading the token's permissions, which is never done as root over SSH."""

from __future__ import annotations

from typing import Any

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.queries.permissions import PERMISSIONS_CACHE_S
from homelab.clients.write_lock import NoLock
from homelab.errors import Misunderstood, Refused
from homelab.model import TagRules
from homelab.model.settings import Via
from support.clock import SteppingClock
from support.fake_transport import FakeTransport, Turns


def read(path: str, answer: Any) -> Proxmox:
    transport = FakeTransport({f"GET {path}": answer})
    return Proxmox(
        {"pve1": NodeConnection("pve1", transport, transport, Via.AUTO, lambda *_: None)}, SteppingClock(), NoLock()
    )


def test_privilege_on_all_vms_makes_every_vm_visible() -> None:
    some = {"/vms": {"VM.Audit": 1, "VM.PowerMgmt": 0}}
    assert read("/access/permissions", some).sees_all_vms()
    assert read("/access/permissions", some).granted("/vms") == some["/vms"]
    assert not read("/access/permissions", {"/vms": {"VM.Audit": 0}}).sees_all_vms()
    assert not read("/access/permissions", {}).sees_all_vms()


def test_root_sees_all_vms_without_a_permission_query() -> None:
    transport = FakeTransport({})
    by_ssh = Proxmox(
        {"pve1": NodeConnection("pve1", None, transport, Via.SSH, lambda *_: None)}, SteppingClock(), NoLock()
    )
    assert by_ssh.sees_all_vms()
    assert transport.calls == []


def test_root_on_one_node_does_not_hide_a_limited_token_on_another() -> None:
    by_ssh, by_api = FakeTransport({}), FakeTransport({"GET /access/permissions": {"/vms": {}}})
    links = {
        "pve1": NodeConnection("pve1", None, by_ssh, Via.AUTO, lambda *_: None),
        "pve2": NodeConnection("pve2", by_api, by_api, Via.AUTO, lambda *_: None),
    }
    pve = Proxmox(links, SteppingClock(), NoLock())
    assert not pve.sees_all_vms()
    assert pve.granted("/vms") == {}
    assert by_ssh.calls == []
    assert [params for _, params in by_api.calls] == [{"path": "/vms"}]


def test_permissions_are_read_from_the_node_or_from_another_in_its_place() -> None:
    transports = {name: FakeTransport({"GET /access/permissions": {"/vms": {name: 1}}}) for name in ("pve1", "pve2")}
    links = {
        name: NodeConnection(name, transport, None, Via.API, lambda *_: None) for name, transport in transports.items()
    }

    told = [
        Proxmox(links, SteppingClock(), NoLock()).granted("/vms", node=node) for node in ("pve2", "pve1", "pve3", "")
    ]

    assert told == [{"pve2": 1}, {"pve1": 1}, {"pve1": 1}, {"pve1": 1}]


def test_privileges_are_cached_for_a_minute_and_vm_visibility_is_never_cached() -> None:
    transport, clock = FakeTransport({"GET /access/permissions": {"/vms": {"VM.Audit": 1}}}), SteppingClock()
    pve = Proxmox({"pve1": NodeConnection("pve1", transport, None, Via.API, lambda *_: None)}, clock, NoLock())

    assert [pve.granted("/vms", node=node) for node in ("pve1", "pve2", "")] == [{"VM.Audit": 1}] * 3
    assert len(transport.calls) == 1
    assert pve.sees_all_vms()
    assert pve.sees_all_vms()
    assert len(transport.calls) == 3
    clock.sleep(PERMISSIONS_CACHE_S)
    assert pve.granted("/vms") == {"VM.Audit": 1}
    assert len(transport.calls) == 4


AUDITS = {"/vms": {"VM.Audit": 1}}


@pytest.mark.parametrize(
    ("after", "is_read_again"), [(AUDITS, False), ({}, True), (Refused("GET", "lost", "", status=500), True)]
)
def test_privileges_are_read_again_after_a_long_step_unless_they_are_known_to_be_the_same(after, is_read_again) -> None:
    transport = FakeTransport({"GET /access/permissions": Turns(AUDITS, AUDITS, after, {})})
    pve = Proxmox(
        {"pve1": NodeConnection("pve1", transport, None, Via.API, lambda *_: None)}, SteppingClock(), NoLock()
    )
    pve.granted("/vms")

    with pve.watching_permissions("pve1"):
        pass

    assert pve.granted("/vms") == ({} if is_read_again else {"VM.Audit": 1})


def test_failed_read_is_not_cached() -> None:
    refused = Refused("GET /cluster/options", "permission check failed", "", status=403)
    transport = FakeTransport({"GET /cluster/options": Turns(refused, {"registered-tags": ["homelab"]})})
    pve = Proxmox(
        {"pve1": NodeConnection("pve1", transport, None, Via.API, lambda *_: None)}, SteppingClock(), NoLock()
    )

    with pytest.raises(Refused):
        pve.tag_rules()

    assert pve.tag_rules().reserved == {"homelab"}
    assert pve.tag_rules().reserved == {"homelab"}
    assert len(transport.calls) == 2


def test_release_is_read_without_privileges() -> None:
    assert read("/version", {"release": "8.4", "version": "8.4.14"}).release("pve1") == "8.4"


@pytest.mark.parametrize(
    ("options", "rules"),
    [
        ({}, TagRules()),
        ({"allowed-tags": ["a", "b"], "registered-tags": ["c"]},
         TagRules("free", frozenset("ab"), frozenset("c"))),
        ({"user-tag-access": {"user-allow": "list", "user-allow-list": ["a"]}, "registered-tags": "c;d"},
         TagRules("list", frozenset(), frozenset("cd"))),
    ],
)  # fmt: skip
def test_tag_rules_are_those_of_the_datacenter(options: Any, rules: TagRules) -> None:
    assert read("/cluster/options", options).tag_rules() == rules


@pytest.mark.parametrize("answer", [[], {"/vms": ["VM.Audit"]}, {"/vms": {"VM.Audit": "maybe"}}])
def test_malformed_response_gives_an_unknown_result(answer: Any) -> None:
    with pytest.raises(Misunderstood):
        read("/access/permissions", answer).granted("/vms")
