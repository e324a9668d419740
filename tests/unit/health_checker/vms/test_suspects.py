"""Which VM is named as the likely cause of an outage that nothing else explains."""

import pytest

from homelab.errors import Problem
from homelab.health_checker.vms.suspects import name_suspect
from homelab.model import TAG_AGENT, K3sFacts, Verdict
from unit.builders import OTHER_UUID, UUID, node_facts, vm

DOWN = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s", "SSH: refused", "Read the SSH log."))
NO_ANSWER = DOWN._replace(is_silent=True)
SILENT = node_facts(Verdict.JOINING, vm({"tags": ""}), is_silent=True)
WORKING = node_facts(Verdict.JOINING, vm(node="pve2"), number=2)


@pytest.mark.parametrize(
    ("nodes", "cluster", "is_named"),
    [
        pytest.param([SILENT, WORKING], NO_ANSWER, True, id="very first run"),
        pytest.param([SILENT], NO_ANSWER, True, id="only VM"),
        pytest.param([SILENT, WORKING], DOWN, True, id="another server answers without a quorum"),
        pytest.param([SILENT, WORKING], DOWN._replace(known_servers=(UUID, OTHER_UUID)), True, id="one of two servers"),
        pytest.param([SILENT], DOWN, False, id="only VM answers SSH, but has no guest agent"),
        pytest.param([WORKING], NO_ANSWER, False, id="no VM is silent"),
        pytest.param([SILENT, WORKING._replace(is_silent=True)], NO_ANSWER, False, id="no VM has a guest agent"),
        pytest.param([SILENT._replace(is_hung=True)], NO_ANSWER, False, id="known to hang"),
        pytest.param([SILENT._replace(vm=vm({"tags": TAG_AGENT}))], NO_ANSWER, False, id="agent"),
        pytest.param([SILENT], NO_ANSWER._replace(known_servers=(OTHER_UUID,)), False, id="server is elsewhere"),
        pytest.param([SILENT], NO_ANSWER._replace(known_servers=(UUID, "b", "c")), False, id="one of three servers"),
        pytest.param([SILENT], NO_ANSWER._replace(is_diagnosed=True), False, id="diagnosed"),
        pytest.param([SILENT], NO_ANSWER._replace(has_exit_reason=True), False, id="k3s exits"),
    ],
)
def test_only_silent_vm_is_named_if_it_may_keep_k3s_down(nodes, cluster, is_named):
    judged = name_suspect(nodes, cluster)

    assert judged.has_suspect is is_named
    assert ("k3s-vm-pve1 may hang" in judged.problem.why) is is_named


@pytest.mark.parametrize(("cluster", "keeps_cure"), [(NO_ANSWER, False), (DOWN, True)])
def test_cure_is_a_restart_and_a_rebuild_and_keeps_the_advice_for_a_machine_that_answered(cluster, keeps_cure):
    cure = name_suspect([SILENT, WORKING], cluster).problem.cure

    assert cure.index("restart k3s-vm-pve1") < cure.index("rebuild k3s-vm-pve1")
    assert ("SSH log" in cure) is keeps_cure


@pytest.mark.parametrize("serial", ["socket", "", "/dev/ttyS0"])
def test_qm_terminal_is_suggested_only_for_a_vm_with_a_serial_socket(serial):
    cure = name_suspect([SILENT._replace(vm=vm({"tags": "", "serial0": serial}))], NO_ANSWER).problem.cure

    assert ("qm terminal 107" in cure) is (serial == "socket")
    assert "web interface" in cure
