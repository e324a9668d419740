"""The finding `virtual-ip-unanswered`, and the situations in which it stays silent."""

import pytest

from homelab.errors import Failed
from homelab.health_checker.findings import vip_holders
from homelab.health_checker.findings.vip_answers import find_unanswered
from homelab.k3s_manager.workloads.system_pods import SERVICELB_PODS, TRAEFIK_PODS
from homelab.model import K3sFacts, Severity
from homelab.planning.servers.virtual_ip import Member
from support.clock import START, SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import OTHER_UUID, k3s_node, vm
from unit.surveys import survey_of

HOLDER, WITNESS = "k3s-vm-pve1", "k3s-vm-pve2"
OUR_CA, OTHER_CA = (
    done(f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n") for body in ("QQ==", "Qg==")
)
REFUSED = done(exit_code=7)
WORKING = {"holder": OUR_CA, "witness": OUR_CA, "ingress": done(exit_code=22), "neighbour": done()}


def pod(group, node=HOLDER, sources="0.0.0.0/0,::/0"):
    ports = [{"hostPort": 8080, "protocol": "TCP"}, {"hostPort": 443, "protocol": "UDP"}]
    return {
        "metadata": {"name": f"{group.title}-{node}", "labels": {group.label: group.value}},
        "spec": {"nodeName": node, "containers": [{"ports": ports, "env": [{"name": "SRC_RANGES", "value": sources}]}]},
        "status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]},
    }


TRAEFIK, SERVICELB = pod(TRAEFIK_PODS), pod(SERVICELB_PODS)


@pytest.fixture
def find(monkeypatch):
    """Return a function that checks two servers. For `for_s`, its `faults` replace the answers in WORKING."""

    def check(*, holders=(HOLDER,), pods=(TRAEFIK, SERVICELB), ready_s=3600, is_alone=False, for_s=3600, **faults):
        clock = SteppingClock()

        def respond(host, line):
            answers = WORKING | faults if clock.now() < START + for_s else WORKING
            if "cacerts" in line:
                return answers["holder" if host == "pve1" else "witness"]
            return answers["neighbour" if "neighbour" in line else "ingress"]

        witness = k3s_node(WITNESS, system_uuid=OTHER_UUID, is_ready=not is_alone)
        cluster = K3sFacts(is_wanted=True, nodes=(k3s_node(HOLDER, ready_since=START - ready_s), witness))
        survey = survey_of(vm(), vm({"smbios1": f"uuid={OTHER_UUID}"}, node="pve2"), k3s=cluster)
        survey.context.configure_mock(clock=clock, **{"config.k3s.virtual_ip": "192.0.2.100"})
        survey.k3s.list_objects.return_value = pods
        survey.k3s.guests.session = lambda found: FakeShell(lambda line, _: respond(found.node, line))
        members = [Member(node, None, None) for node in survey.nodes]
        monkeypatch.setattr(vip_holders, "list_possible_holders", lambda *_: members)
        monkeypatch.setattr(vip_holders, "find_holders", lambda *_, **__: vip_holders.Holders(holders, ()))
        return find_unanswered(survey)

    return check


@pytest.mark.parametrize(
    ("situation", "why"),
    [
        ({"holder": REFUSED}, "not even its holder"),
        ({"witness": REFUSED}, f"{WITNESS} gets no answer"),
        ({"witness": REFUSED, "neighbour": done(f"lladdr {vm().config.macs['net0'].lower()}")}, "gets no answer"),
        ({"witness": OTHER_CA, "neighbour": done("lladdr 02:11:22:33:44:55")}, "MAC address 02:11:22:33:44:55"),
        ({"ingress": REFUSED}, "no connection on port 8080"),
        ({"ingress": done(exit_code=28)}, "no connection on port 8080"),
    ],
    ids=["bind-address", "ip-filter", "firewall", "other-cluster", "ingress-refuses", "ingress-is-silent"],
)
def test_address_that_does_not_answer_is_an_error(find, situation, why):
    (finding,) = find(**situation)

    assert (finding.severity, finding.is_failure) == (Severity.ERROR, False)
    assert why in finding.problem.why


def test_holder_without_servicelb_is_a_warning(find):
    (finding,) = find(ingress=REFUSED, pods=[TRAEFIK, pod(SERVICELB_PODS, WITNESS)])

    assert (finding.severity, "taints" in finding.problem.cure) == (Severity.WARNING, True)


SILENT = {
    "all answer": {},
    "failover": {"witness": REFUSED, "for_s": 8},
    "slow app": {"ingress": done("192.0.2.100", exit_code=28)},
    "the other VM is not Ready": {"witness": REFUSED, "is_alone": True},
    "no Traefik": {"ingress": REFUSED, "pods": [SERVICELB]},
    "no ServiceLB": {"ingress": REFUSED, "pods": [TRAEFIK]},
    "restricted sources": {"ingress": REFUSED, "pods": [TRAEFIK, pod(SERVICELB_PODS, sources="198.51.100.0/24")]},
}


@pytest.mark.parametrize("situation", SILENT.values(), ids=SILENT)
def test_nothing_is_reported(find, situation):
    assert find(**situation) == []


UNKNOWN = {
    "no holder": {"holders": ()},
    "two holders": {"holders": (HOLDER, WITNESS)},
    "curl is missing": {"witness": done(exit_code=127)},
    "the holder has just returned": {"ingress": REFUSED, "ready_s": 30},
}


@pytest.mark.parametrize("situation", UNKNOWN.values(), ids=UNKNOWN)
def test_nothing_is_known(find, situation):
    with pytest.raises(Failed):
        find(**situation)
