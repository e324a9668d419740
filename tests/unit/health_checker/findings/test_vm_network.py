"""The findings `vm-network` and `vm-dns`, and the way by which each VM is asked."""

import shlex

import pytest

from homelab.errors import Unreachable
from homelab.health_checker.findings.checks import CHECKS, Tier, collect
from homelab.model import RunResult
from homelab.model.health import HealthKind
from support.clock import START, SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import STOPPED, UUID, k3s_cluster, k3s_node, vm
from unit.surveys import survey_of

NETWORK, DNS = HealthKind.VM_NETWORK, HealthKind.VM_DNS
BOTH = [check for check in CHECKS if check.kind in (NETWORK, DNS)]
FOREVER_S = 3600


def survey_with(*, gateway_down_s=0, dns_down_s=0, is_scheduled=False, **status):
    """Return the survey of one VM, whose gateway and DNS come back after these times."""
    clock = SteppingClock()

    def respond(line, _typed=b""):
        if "getent" in line:
            return done(exit_code=124 if clock.now() < START + dns_down_s else 0)
        if "neighbour" in line:
            return done("FAILED" if clock.now() < START + gateway_down_s else "REACHABLE")
        return done("default via 192.0.2.1 dev eth0")

    survey = survey_of(vm(**status), k3s=k3s_cluster(k3s_node("k3s-vm-pve1")))
    survey.context.configure_mock(clock=clock, result=RunResult(), **{"config.request.is_unattended": is_scheduled})
    survey.context.pve.agent_exec.side_effect = lambda _host, _vmid, command, **_: respond(shlex.join(command))
    survey.k3s.uses_ssh = False
    survey.k3s.guests.session.return_value = None
    survey.k3s.guests.connect_directly.return_value = FakeShell(respond)
    return survey


@pytest.mark.parametrize(
    ("situation", "kinds", "waited_s"),
    [
        ({}, [], 0),
        ({"dns_down_s": FOREVER_S}, [DNS], 0),
        ({"gateway_down_s": FOREVER_S, "dns_down_s": FOREVER_S}, [NETWORK], 0),
        ({"gateway_down_s": FOREVER_S, "is_scheduled": True}, [NETWORK], 60),
        ({"gateway_down_s": 50, "dns_down_s": 65, "is_scheduled": True}, [], 70),
    ],
    ids=["working", "dns", "gateway-explains-dns", "scheduled", "router-restarts"],
)
def test_only_a_dead_gateway_is_unhealthy_and_only_the_schedule_waits(situation, kinds, waited_s):
    survey = survey_with(**situation)

    health = collect(survey, Tier.ASKED, BOTH)

    assert [finding.kind for finding in health.findings] == kinds
    assert health.is_healthy is (NETWORK not in kinds)
    assert (survey.context.clock.now() - START, survey.k3s.guests.connect_directly.call_count) == (waited_s, 1)


@pytest.mark.parametrize(
    ("tier", "status"),
    [(Tier.OFTEN, {}), (Tier.ASKED, STOPPED), (Tier.ASKED, {"lock": "backup"}), (Tier.ASKED, {"uptime_s": 20})],
    ids=["idle-run", "stopped", "locked", "booting"],
)
def test_vm_is_not_asked(tier, status):
    assert collect(survey_with(gateway_down_s=FOREVER_S, **status), tier, BOTH).findings == ()


@pytest.mark.parametrize("sign", [{"servers.uses_guest_agent": True}, {"guests.without_ssh": {UUID}}])
def test_any_run_that_has_reached_only_the_guest_agent_asks_through_it(sign):
    survey = survey_with(gateway_down_s=FOREVER_S)
    survey.k3s.configure_mock(**sign)

    (finding,) = collect(survey, Tier.ALL, BOTH).findings

    assert (finding.kind, survey.k3s.guests.connect_directly.call_count) == (NETWORK, 0)


@pytest.mark.parametrize(("without_ssh", "checked"), [({UUID}, {NETWORK, DNS}), (set(), set())], ids=["agent", "none"])
def test_failed_login_is_no_outage(without_ssh, checked):
    survey = survey_with()

    def fail(*_):
        survey.k3s.guests.without_ssh = without_ssh
        raise Unreachable("no route")

    survey.k3s.guests.connect_directly.side_effect = fail

    health = collect(survey, Tier.ASKED, BOTH)

    assert (health.findings, health.checked) == ((), checked)


OWN_MAC, PHONE = "BC:24:11:00:00:01", "3C:22:FB:11:22:33"
STATIC = "ip=192.0.2.7/24,gw=192.0.2.1"


@pytest.mark.parametrize(
    ("ip_config", "lacks_ssh", "neighbour", "is_taken"),
    [
        pytest.param(STATIC, True, f"lladdr {PHONE.lower()} REACHABLE", True, id="another device"),
        pytest.param(STATIC, True, f"lladdr {OWN_MAC.lower()} REACHABLE", False, id="only SSH is down"),
        pytest.param(STATIC, True, "", False, id="behind a router"),
        pytest.param(STATIC, False, f"lladdr {PHONE} REACHABLE", False, id="SSH works, so the host is not asked"),
        pytest.param("ip=dhcp", True, f"lladdr {PHONE} REACHABLE", False, id="no static address"),
    ],
)
def test_device_that_answers_in_place_of_a_vm_is_named_and_told_to_move(ip_config, lacks_ssh, neighbour, is_taken):
    survey = survey_with(values={"ipconfig0": ip_config, "net0": f"virtio={OWN_MAC},bridge=vmbr0"})
    survey.k3s.servers.uses_guest_agent = lacks_ssh
    survey.context.pve.root.return_value = FakeShell(lambda *_: done(neighbour))

    problems = [finding.problem for finding in collect(survey, Tier.ASKED, BOTH).findings]

    expected = (f"{PHONE} answers at 192.0.2.7", True)
    assert [(one.why, "Give that device" in one.cure) for one in problems] == ([expected] if is_taken else [])
