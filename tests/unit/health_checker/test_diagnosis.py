"""While k3s does not answer: whether a VM with a silent guest agent counts as hung, and why a server exits."""

from unittest.mock import Mock

import pytest

from homelab.errors import Problem, Refused
from homelab.health_checker import diagnosis
from homelab.model import TAG_SERVER, Facts, K3sFacts, Verdict
from homelab.state.records import hangs
from support.fake_shell import FakeShell, done
from unit.builders import node_facts, vm
from unit.contexts import context

DOWN = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"))
NO_AGENT = Refused("cannot ask the guest agent", "QEMU guest agent is not running", status=500)


@pytest.mark.parametrize(
    ("open_ports", "had_agent", "is_silent", "is_hung"),
    [
        pytest.param([], True, True, True, id="nothing answers"),
        pytest.param([22], True, True, False, id="SSH listens"),
        pytest.param([22, 6443], True, False, False, id="k3s listens"),
        pytest.param([], False, True, False, id="it may have no agent and be in another network"),
    ],
)
def test_vm_hangs_only_if_it_is_known_to_have_an_agent_and_no_port_is_open(
    monkeypatch, open_ports, had_agent, is_silent, is_hung
):
    monkeypatch.setattr(diagnosis, "find_listening", lambda targets: [one for one in targets if one[1] in open_ports])
    found = vm({"ipconfig0": "ip=192.0.2.5/24"})
    run = context(Mock(**{"agent_interfaces.side_effect": NO_AGENT, "tasks.return_value": ()}))
    if had_agent:
        hangs.record_agent(run.journal, found)

    (node,) = diagnosis.diagnose(run, Mock(), Facts((node_facts(Verdict.JOINING, found),), DOWN)).nodes

    assert (node.is_silent, node.is_hung) == (is_silent, is_hung)


@pytest.mark.parametrize(
    ("level", "message", "is_quoted", "has_cure"),
    [
        ("fatal", "bootstrap data already found and encrypted with different token", True, True),
        ("fatal", "something new", True, False),
        ("fatal", "leaderelection lost", False, False),
        ("info", "Starting k3s", False, False),
    ],
)
def test_outage_quotes_the_fatal_line_unless_the_server_only_misses_the_others(level, message, is_quoted, has_cure):
    log = f'k3s.service: Scheduled restart job, restart counter is at 9.\nlevel={level} msg="{message}"\n'
    k3s = Mock()
    k3s.guests.has_blocked_disks.return_value = False
    k3s.guests.connect_once.return_value = FakeShell(lambda *_: done(log))
    k3s.addresses.last_known.return_value = ()
    server = node_facts(Verdict.JOINING, vm({"tags": TAG_SERVER}))

    outage = diagnosis.diagnose(context(Mock()), k3s, Facts((server,), DOWN)).k3s.problem

    assert (message in outage.why, bool(outage.cure)) == (is_quoted, has_cure)
