"""When the count of how long work on a VM has been held back goes on, starts again or ends."""

import pytest

from homelab.errors import Problem
from homelab.model import DAY_S, K3sFacts, Verdict
from homelab.model.hold import SILENT_HOST, HeldWork, Hold
from homelab.planning.schedule.holds import UNSEEN_LIMIT_S, follow_hold
from homelab.planning.schedule.signs import Sign, VmActivity
from unit.builders import CONFIG, NOW, k3s_cluster, k3s_node, node_facts, stopped, vm

NAME = "k3s-vm-pve1"
OTHERS = [node_facts(Verdict.HEALTHY, vm(node="pve2", vmid=108), number=2)]
"""Another VM, which has been up for a day."""
HEALTHY = VmActivity(node_facts(Verdict.HEALTHY, vm()), k3s_cluster(k3s_node(NAME)), OTHERS)
CORDONED = HEALTHY._replace(k3s=k3s_cluster(k3s_node(NAME, is_cordoned=True)))
NO_API = HEALTHY._replace(k3s=K3sFacts(is_wanted=True, problem=Problem("no server responds")))
CORDON = Hold(HeldWork.RENEWAL, Sign.CORDON.name, "it is cordoned", "", since=NOW - 9 * DAY_S, seen_at=NOW - 60)
CONSOLE = CORDON._replace(work=HeldWork.REPAIR, sign=Sign.CONSOLE.name)
TASK = CORDON._replace(sign=Sign.TASK.name, since=NOW, seen_at=NOW)


def with_node(verdict, found=None):
    return HEALTHY._replace(node=node_facts(verdict, found))


@pytest.mark.parametrize(
    ("earlier", "met", "activity", "goes_on"),
    [
        pytest.param(CORDON, {}, CORDONED, True, id="still-cordoned"),
        pytest.param(CORDON, {NAME: TASK}, CORDONED, True, id="passing-sign"),
        pytest.param(CORDON, {}, NO_API, True, id="cordon-unknown"),
        pytest.param(CORDON, {}, with_node(Verdict.UNREACHABLE), True, id="host-unknown"),
        pytest.param(CONSOLE, {}, with_node(Verdict.UNKNOWN, vm()), True, id="vm-unknown"),
        pytest.param(CONSOLE, {}, with_node(Verdict.JOINING, vm()), True, id="still-broken"),
        pytest.param(CORDON, {}, HEALTHY, False, id="uncordoned"),
        pytest.param(CORDON, {NAME: None}, CORDONED, False, id="went-ahead"),
        pytest.param(CORDON._replace(seen_at=NOW - UNSEEN_LIMIT_S - 1), {}, CORDONED, False, id="not-met-for-long"),
        pytest.param(CORDON, {}, with_node(Verdict.ABSENT), False, id="deleted"),
        pytest.param(CONSOLE, {}, HEALTHY, False, id="recovered"),
        pytest.param(CORDON._replace(work=HeldWork.START), {}, CORDONED, False, id="started"),
        pytest.param(CORDON._replace(sign=SILENT_HOST), {}, HEALTHY, False, id="host-is-back"),
        pytest.param(CORDON, {}, CORDONED._replace(others=[stopped(2)]), False, id="whole-cluster-is-off"),
    ],
)
def test_hold_goes_on_until_it_is_known_to_have_ended(earlier, met, activity, goes_on):
    assert follow_hold(earlier, met, activity, CONFIG, NOW) == (earlier if goes_on else None)


@pytest.mark.parametrize(
    ("earlier", "current", "activity", "since"),
    [
        pytest.param(CORDON, CORDON._replace(since=NOW), CORDONED, CORDON.since, id="same-sign"),
        pytest.param(CORDON, TASK._replace(since=NOW - 60), HEALTHY, NOW, id="other-sign"),
        pytest.param(None, CORDON, CORDONED, NOW - DAY_S, id="cluster-was-off"),
    ],
)
def test_only_the_time_of_one_sign_in_a_running_cluster_counts(earlier, current, activity, since):
    assert follow_hold(earlier, {NAME: current}, activity, CONFIG, NOW) == current._replace(since=since)
