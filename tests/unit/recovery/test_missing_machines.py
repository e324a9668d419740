"""Which machines count as missing, and what finding that out costs."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import Problem
from homelab.model import TAG_SERVER, Action, ClusterStatus, K3sFacts, KnownCluster, KnownServer, Plan, Verdict, VmRow
from homelab.model.proxmox import Resources
from homelab.recovery import missing_machines
from homelab.state.trust_store import ClusterStore
from unit.builders import UUID, config, k3s_cluster, k3s_node, node_facts, node_plan, vm
from unit.contexts import context

FIRST, SECOND = "k3s-vm-pve1", "k3s-vm-pve2"
UP = k3s_cluster()
DOWN = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s", "connection refused"))
RUNNING = node_facts(Verdict.HEALTHY, vm())
AWAY = node_facts(Verdict.UNREACHABLE, number=2)
DISABLED = AWAY._replace(config=AWAY.config._replace(is_enabled=False))
DELETED = node_facts(Verdict.ABSENT, number=2)
ROW = VmRow(102, "pve2", SECOND, has_statistics=False)


@pytest.fixture
def home(monkeypatch):
    """Return a function that builds a run and its plan. Only the `online` hosts respond, and no outside server does."""
    monkeypatch.setattr(missing_machines, "find_listening", lambda _: set())

    def build(second=AWAY, *, k3s=UP, servers=(), rows=(), online=("pve1",), action=Action.NOTHING, is_started=False):
        known = tuple(KnownServer(name, UUID, ("192.0.2.50",)) for name in servers)
        monkeypatch.setattr(ClusterStore, "load", lambda _: KnownCluster(("ca",), known, "uid"))
        pve = Mock(Proxmox, links=dict.fromkeys(online), listed_vms=rows, abandoned=frozenset())
        pve.resources.return_value = Resources(tuple(rows))
        run = context(pve, config=config(RUNNING.config, second.config), cluster=ClusterStatus((), is_quorate=True))
        nodes = (node_plan(Action.KEEP, RUNNING), node_plan(action, second))
        return run, Plan(nodes, k3s, is_k3s_started=is_started)

    return build


@pytest.mark.parametrize(
    ("situation", "missing"),
    [
        pytest.param({}, set(), id="nothing shows that the dead host ever had the VM"),
        pytest.param({"servers": [SECOND]}, {SECOND}, id="it is remembered as a server"),
        pytest.param({"rows": [ROW]}, {SECOND}, id="Proxmox lists it"),
        pytest.param({"k3s": k3s_cluster(k3s_node(SECOND))}, {SECOND}, id="k3s has its node"),
        pytest.param({"second": AWAY._replace(may_be_off=True), "rows": [ROW]}, set(), id="its host may be off"),
        pytest.param({"second": DISABLED, "rows": [ROW]}, set(), id="its block is disabled"),
        pytest.param({"second": DISABLED, "rows": [ROW], "k3s": DOWN}, {SECOND}, id="k3s may need a disabled VM"),
        pytest.param({"k3s": DOWN, "servers": ["attic"]}, {"attic"}, id="an outside server is silent"),
        pytest.param({"servers": ["attic"]}, set(), id="outside servers are not probed while k3s works"),
        pytest.param({"k3s": DOWN, "servers": ["attic"], "online": ()}, set(), id="this machine may be cut off"),
    ],
)
def test_machine_is_missing_only_if_it_has_existed_and_should_respond(home, situation, missing):
    assert missing_machines.find(*home(**situation)).loss.missing == missing


@pytest.mark.parametrize(
    ("situation", "is_lost"),
    [
        pytest.param({"k3s": DOWN, "servers": [SECOND]}, True, id="the only server is gone"),
        pytest.param({"servers": [SECOND]}, False, id="k3s responds, so it has a server that is not remembered"),
        pytest.param(
            {"k3s": DOWN, "servers": [SECOND], "is_started": True}, False, id="another computer has added a server"
        ),
        pytest.param(
            {"k3s": DOWN, "servers": [FIRST, SECOND], "is_started": True}, True, id="one of two has no quorum"
        ),
        pytest.param(
            {"k3s": DOWN, "second": AWAY, "rows": [ROW._replace(tags=frozenset({TAG_SERVER}))]},
            True,
            id="a new computer knows the servers only by their tags",
        ),
    ],
)
def test_cluster_is_lost_only_if_no_server_can_bring_it_back(home, situation, is_lost):
    assert missing_machines.find(*home(**{"second": DELETED} | situation)).loss.is_cluster_lost is is_lost


def test_server_that_homelab_has_removed_from_k3s_is_not_missing(home, monkeypatch):
    monkeypatch.setattr(missing_machines, "has_left_k3s", lambda _journal, uuid: uuid == UUID)

    assert not missing_machines.find(*home(k3s=DOWN, servers=["attic"])).loss.missing


def test_offline_host_with_other_guests_costs_no_request_while_every_vm_is_in_reach(home):
    run, plan = home(node_facts(Verdict.HEALTHY, vm(node="pve2"), number=2), rows=[VmRow(300, "pve9", "nas")])

    missing_machines.find(run, plan)

    assert run.pve.mock_calls == []


@pytest.mark.parametrize(
    ("k3s", "action"),
    [pytest.param(UP, Action.CREATE, id="k3s works"), pytest.param(DOWN, Action.NOTHING, id="no VM is created")],
)
def test_run_that_has_no_vm_to_hold_back_makes_no_request_for_that(home, k3s, action):
    run, plan = home(DELETED, k3s=k3s, action=action)

    assert missing_machines.hold_back_new_vms(run, plan) == plan
    assert run.pve.mock_calls == []
