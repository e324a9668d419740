"""An only server whose Node is Ready, and what its Lease says about it."""

from unittest.mock import Mock

import pytest

from homelab.errors import FORBIDDEN, Refused, Unreachable
from homelab.health_checker.checker.only_server import OnlyServerWatch
from homelab.k3s_manager import K3sManager
from homelab.k3s_manager.service.readiness import WaitTarget, explain_silence
from homelab.k3s_manager.service.watched import BootingService
from homelab.model import K3sFacts, Verdict
from homelab.state.vm_notes import format_time
from support.clock import SteppingClock
from unit.builders import NOW, k3s_node, node_facts, servers, stopped, vm

NAME = "k3s-vm-pve1"
RUNNING = node_facts(Verdict.HEALTHY, vm())
ALONE = K3sFacts(is_wanted=True, nodes=(k3s_node(NAME),))


def leases(age_s):
    renewed = format_time(NOW - age_s).replace("Z", ".123456Z")
    return [{"metadata": {"name": NAME}, "spec": {"renewTime": renewed}}]


@pytest.mark.parametrize(
    ("answers", "is_silent"),
    [
        pytest.param([leases(10)], False, id="reports"),
        pytest.param([leases(600), leases(600)], True, id="silent"),
        pytest.param([leases(600), leases(590)], False, id="its clock is behind"),
        pytest.param([leases(600), leases(0)], False, id="k3s has just started"),
        pytest.param([Unreachable("connection refused")], True, id="k3s has exited since it listed its Node"),
        pytest.param([Refused("Leases", "forbidden", status=FORBIDDEN)], False, id="the user may not read Leases"),
        pytest.param([[]], False, id="no Lease"),
        pytest.param([[{"metadata": {}}]], False, id="malformed Lease"),
    ],
)
def test_only_server_counts_as_down_while_its_lease_stays_old(answers, is_silent):
    k3s = Mock(spec=K3sManager, list_objects=Mock(side_effect=answers))
    watch = OnlyServerWatch(k3s, [RUNNING], SteppingClock(NOW))

    *_, silent = [watch.list_silent(ALONE) for _ in answers]
    judged = watch.judge(ALONE)

    assert silent == ([NAME] if is_silent else [])
    assert (judged.is_known, judged.is_only_server(RUNNING.vm)) == (not is_silent, True)


@pytest.mark.parametrize(
    ("node", "members"),
    [
        pytest.param(RUNNING, (k3s_node(NAME), *servers(2)), id="the other servers mark it"),
        pytest.param(RUNNING, (k3s_node(NAME, is_ready=False),), id="already marked"),
        pytest.param(stopped(), ALONE.nodes, id="its VM is off"),
    ],
)
def test_lease_is_read_only_for_a_running_only_server_that_seems_ready(node, members):
    k3s = Mock(spec=K3sManager)

    assert OnlyServerWatch(k3s, [node], SteppingClock(NOW)).list_silent(ALONE._replace(nodes=members)) == []
    k3s.list_objects.assert_not_called()


@pytest.mark.parametrize(
    ("log", "words"),
    [('level=fatal msg="unknown flag: --max-pod"\n', "rejects one of its flags"), ("", "has stopped reporting")],
)
def test_silence_is_explained_by_the_exit_in_the_log_if_there_is_one(log, words):
    service = Mock(spec=BootingService, read_log=Mock(return_value=log))

    assert words in str(explain_silence(WaitTarget(NAME, vm(), service)))
