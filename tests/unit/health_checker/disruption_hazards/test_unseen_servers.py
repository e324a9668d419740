"""A server that works is not taken down while its cluster cannot be seen, and any other can be repaired."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.errors import Blocked, NodeFailed, Problem, Refused, TimedOut
from homelab.guest.access.login import VmUnresponsive
from homelab.health_checker.disruption_hazards import unseen_servers
from homelab.health_checker.disruption_hazards.checkpoint import Checkpoint
from homelab.health_checker.disruption_hazards.inspection import Inspection
from homelab.health_checker.disruption_hazards.k3s import find_lost_quorum
from homelab.k3s_manager.cluster.server import K3sFailed
from homelab.model import K3sFacts
from homelab.planning.disruption.hazards import Disruption, Effect, Hazard
from unit.builders import OTHER_UUID, UUID, config, k3s_cluster, k3s_node, node_config, servers, vm
from unit.contexts import context

BLIND = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s", "unknown host key", "Trust the key."))
ALONE = [k3s_node("k3s-vm-pve1", addresses=("192.0.2.11",))]
THREE = [*ALONE, *servers(2)]
K3S_FAILS = K3sFailed("k3s failed", "no quorum", status=1)
REJECTED = NodeFailed("the VM rejected the login")
HANGS = VmUnresponsive("the VM is not responding")


@pytest.fixture
def inspect(monkeypatch):
    def inspect(cluster=BLIND, tags="homelab;homelab-server", ssh=THREE, agent=None, status="running"):
        """`ssh` and `agent` are the Nodes that the VM lists on that route, or an error. None means no agent."""
        server = Mock(**{"on.return_value.nodes.side_effect": [ssh], "return_value.nodes.side_effect": [agent]})
        monkeypatch.setattr(unseen_servers, "K3sServer", server)
        monkeypatch.setattr(unseen_servers, "is_agent_responding", lambda *_: agent is not None)
        step = Disruption(Effect.SWAP_OS, vm({"tags": tags}, status=status, qmpstatus=status))
        return Inspection(context(Mock(), config=config(node_config(1))), Mock(last_facts=cluster), step)

    return inspect


@pytest.mark.parametrize(
    ("situation", "advice"),
    [
        pytest.param({}, "Trust the key.", id="one of three"),
        pytest.param({"tags": "homelab"}, "Trust the key.", id="no tag for its role"),
        pytest.param({"ssh": REJECTED, "agent": THREE}, "Trust the key.", id="only its agent answers"),
        pytest.param({"ssh": REJECTED}, "stop k3s-vm-pve1", id="it responds, but cannot be asked"),
        pytest.param(
            {"ssh": HANGS, "agent": Refused("no", "forbidden", status=403)}, "stop k3s-vm-pve1", id="agent forbidden"
        ),
        pytest.param({"cluster": K3sFacts(is_wanted=False)}, "IP=192.0.2.11", id="no cluster in .env"),
        pytest.param(
            {"cluster": k3s_cluster(k3s_node("stray", system_uuid=OTHER_UUID))}, "IP=192.0.2.11", id="empty cluster"
        ),
    ],
)
def test_server_that_may_be_needed_is_kept_and_the_cure_says_how_to_see_the_cluster(inspect, situation, advice):
    (evidence,) = find_lost_quorum(inspect(**situation))

    assert advice in evidence.cure


@pytest.mark.parametrize(
    "situation",
    [
        pytest.param({"status": "stopped"}, id="stopped"),
        pytest.param({"ssh": HANGS}, id="hung"),
        pytest.param({"ssh": TimedOut("sudo")}, id="blocked disks"),
        pytest.param({"ssh": K3S_FAILS}, id="its k3s fails"),
        pytest.param({"ssh": HANGS, "agent": K3S_FAILS}, id="its sshd and k3s fail"),
        pytest.param({"ssh": ALONE}, id="the only server"),
        pytest.param(
            {"ssh": REJECTED, "cluster": BLIND._replace(known_servers=(UUID,))}, id="known to be the only one"
        ),
        pytest.param({"tags": "homelab;homelab-agent"}, id="agent"),
        pytest.param({"ssh": REJECTED, "cluster": k3s_cluster(*servers(3))}, id="the cluster works without it"),
    ],
)
def test_vm_that_costs_no_quorum_can_be_repaired_without_seeing_the_cluster(inspect, situation):
    assert list(find_lost_quorum(inspect(**situation))) == []


@pytest.mark.parametrize("effect", list(Effect))
@pytest.mark.parametrize("is_accepted", [False, True])
def test_every_step_that_takes_an_unseen_server_down_is_refused_unless_accepted(inspect, effect, is_accepted):
    """`stop` asks instead, and a deletion has its guards."""
    inspection = inspect()
    step = inspection.step._replace(effect=effect).accepting(*[Hazard.ETCD_QUORUM] * is_accepted)
    is_refused = not is_accepted and effect in (Effect.STOP_PODS, Effect.REBOOT, Effect.RESTART, Effect.SWAP_OS)

    with pytest.raises(Blocked, match="etcd may lose quorum") if is_refused else nullcontext():
        Checkpoint(inspection.context, inspection.k3s).require(step, [Hazard.ETCD_QUORUM])
