"""When the pings between nodes are a finding, when they are not, and what they cost."""

import json
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.shell import CommandResult, Shell
from homelab.health_checker.findings.checks import CHECKS, Tier, collect
from homelab.k3s_manager.cluster import cni
from homelab.model import K3sFacts, RunResult
from homelab.model.health import HealthKind
from homelab.model.k3s import FlannelPeer
from support.clock import START, SteppingClock
from unit.builders import k3s_node
from unit.surveys import survey_of

POD_NETWORK = [check for check in CHECKS if check.kind is HealthKind.POD_NETWORK]
REACH = {"+": "full", "s": "small-packets", "o": "own-address", "-": "none"}
OVER, UNKNOWN = ([], True), ([], False)


def nodes_of(count, backend="vxlan", **of_the_last):
    peers = [FlannelPeer(backend, f"192.0.2.{number}", f"10.42.{number}.0") for number in range(count)]
    nodes = [k3s_node(f"n{number}", flannel=peer) for number, peer in enumerate(peers)]
    return (*nodes[:-1], nodes[-1]._replace(**of_the_last))


class Cluster:
    """Nodes of which the first sends the pings. Each word of `rounds` has a letter of REACH for each other node."""

    def __init__(self, nodes, rounds=""):
        self.rounds = rounds.split()
        self.pinged = []
        self.survey = survey_of(k3s=K3sFacts(is_wanted=True, nodes=nodes))
        self.survey.context.configure_mock(clock=SteppingClock(), result=RunResult())
        self.survey.k3s.uses_ssh = False
        self.shell = Mock(Shell, where="n0", run=Mock(side_effect=self.run))
        self.servers = self.survey.k3s.servers
        self.servers.ask.side_effect = lambda request: request(Mock(remote=self.shell))
        self.servers.nodes.return_value = nodes

    def run(self, command, **_):
        source, *targets = (word.partition(",")[0] for word in command if "," in word)
        letters = self.rounds.pop(0)
        self.pinged += targets
        reach = {target: REACH[letters[int(target.split(".")[2]) - 1]] for target in targets}
        return answer(0, json.dumps({"source": source, "mtu": 1450, "reach": reach}))

    def check(self, tier=Tier.ASKED):
        """Return the subjects of the findings, and whether the result is known."""
        self.health = collect(self.survey, tier, POD_NETWORK)
        return [finding.subject for finding in self.health.findings], bool(self.health.checked)


def answer(exit_code, output):
    return CommandResult(exit_code, output, "")


@pytest.mark.parametrize(
    ("rounds", "result", "waited_s"),
    [
        pytest.param("++", OVER, 0, id="healthy"),
        pytest.param("+o ++", OVER, 5, id="flannel-is-starting"),
        pytest.param("so so ++", OVER, 25, id="flannel-is-slow"),
        pytest.param("o+ oo +o", OVER, 25, id="no-failure-repeats"),
        pytest.param("+o +o +o", (["udp-port"], True), 25, id="blocked-port"),
        pytest.param("oo oo oo", (["udp-port"], True), 25, id="blocked-sender"),
        pytest.param("s+ s+ s+", (["mtu"], True), 25, id="small-mtu"),
        pytest.param("so so so", (["udp-port", "mtu"], True), 25, id="both"),
        pytest.param("-o -o -o", (["udp-port"], True), 25, id="blocked-beside-unknown"),
        pytest.param("+-", UNKNOWN, 0, id="own-address-answers-no-ping-either"),
        pytest.param("+o +-", UNKNOWN, 5, id="node-goes-down"),
    ],
)
def test_only_a_failure_that_repeats_is_a_finding(rounds, result, waited_s):
    cluster = Cluster(nodes_of(3), rounds)

    assert cluster.check() == result
    assert cluster.survey.context.clock.now() - START == waited_s
    assert cluster.health.is_healthy == (result[0] == [])
    assert not any(finding.is_failure for finding in cluster.health.findings)


@pytest.mark.parametrize(
    ("nodes", "result"),
    [
        pytest.param(nodes_of(1), OVER, id="single-node"),
        pytest.param(tuple(node._replace(flannel=None) for node in nodes_of(2)), OVER, id="another-plugin"),
        pytest.param(nodes_of(2, settings={"flannel-backend": "none"}), OVER, id="moved-to-another-plugin"),
        pytest.param(nodes_of(2, settings={"flannel-conf": "/etc/flannel.json"}), OVER, id="own-configuration"),
        pytest.param(nodes_of(2, "host-gw"), OVER, id="backend-without-a-tunnel"),
        pytest.param(nodes_of(2, is_ready=False), UNKNOWN, id="not-ready"),
        pytest.param(nodes_of(2, stopped_at=START), UNKNOWN, id="stopped-on-purpose"),
        pytest.param(nodes_of(2, flannel=None), UNKNOWN, id="flannel-has-not-started"),
    ],
)
def test_nothing_is_sent_without_two_nodes_in_k3s_own_flannel(nodes, result):
    cluster = Cluster(nodes)

    assert cluster.check() == result
    cluster.servers.ask.assert_not_called()


def test_nothing_is_sent_to_a_cluster_that_is_stopped_on_purpose():
    survey = survey_of(k3s=K3sFacts(is_wanted=True, problem=Mock(), is_stopped_on_purpose=True))

    assert collect(survey, Tier.ASKED, POD_NETWORK).checked == frozenset()
    survey.k3s.servers.ask.assert_not_called()


@pytest.mark.parametrize(("rounds", "result"), [("+", UNKNOWN), ("o o o", (["udp-port"], True))])
def test_node_that_is_not_ready_is_left_out_and_keeps_the_condition_from_being_over(rounds, result):
    cluster = Cluster(nodes_of(3, is_ready=False), rounds)

    assert (cluster.check(), set(cluster.pinged)) == (result, {"10.42.1.0"})


@pytest.mark.parametrize("change", [{"is_ready": False}, {"boot_id": "next"}, {"ready_since": START + 20}])
def test_node_that_turns_out_to_have_been_down_is_no_finding(change):
    cluster = Cluster(nodes_of(2), "o o o")
    cluster.servers.nodes.return_value = nodes_of(2, **change)

    assert cluster.check() == UNKNOWN


@pytest.mark.parametrize(
    "result", [answer(1, ""), answer(0, "Welcome"), answer(0, '{"source": "10.42.9.0", "mtu": 1, "reach": {}}')]
)
def test_program_that_fails_leaves_the_condition_unknown(result):
    cluster = Cluster(nodes_of(2))
    cluster.shell.run.side_effect = [result]

    assert cluster.check() == UNKNOWN


@pytest.mark.parametrize(
    ("backend", "letters", "what", "cure"),
    [
        ("vxlan", "+o+", "pods on n0 cannot reach pods on n2", "firewalls of n2."),
        ("vxlan", "ooo", "pods on n0 cannot reach pods on n1, n2 and n3", "firewalls of n0."),
        ("vxlan", "o" * 29, "pods on n0 cannot reach pods on n1, n2, n3 and 26 other nodes", "UDP port 8472"),
        ("wireguard", "o", "pods on n0 cannot reach pods on n1", "UDP port 51820"),
        ("vxlan", "s+s", "large packets are lost between the pods on n0 and those on n1 and n3", "at least 1500"),
    ],
)
def test_one_cause_is_one_finding_that_names_the_nodes_and_the_port_or_mtu(backend, letters, what, cure):
    cluster = Cluster(nodes_of(len(letters) + 1, backend), f"{letters} " * 3)

    cluster.check()

    (finding,) = cluster.health.findings
    assert finding.problem.what == what
    assert cure in finding.problem.cure


@pytest.mark.parametrize(
    ("letters", "commands", "pinged"), [("+" * 29, 1, 29), ("o" + "+" * 28, 3, 31), ("o" * 29, 3, 87)]
)
def test_thirty_nodes_are_pinged_from_one_server_at_most_three_times_each(letters, commands, pinged):
    cluster = Cluster(nodes_of(30), f"{letters} " * 3)

    cluster.check()

    assert (cluster.shell.run.call_count, len(cluster.pinged)) == (commands, pinged)
    cluster.survey.k3s.guests.connect.assert_not_called()


@pytest.mark.parametrize(
    ("tier", "done", "is_checked"),
    [
        (Tier.ALL, {}, False),
        (Tier.OFTEN, {}, False),
        (Tier.DAILY, {}, False),
        (Tier.OFTEN, {"has_backed_up": True}, True),
        (Tier.ALL, {"has_probed": True}, True),
    ],
)
def test_run_checks_only_after_a_probe_pod_or_the_daily_backup(tier, done, is_checked):
    cluster = Cluster(nodes_of(2), "+")
    cluster.survey.context.result = RunResult(**done)

    assert cluster.check(tier) == ([], is_checked)


@pytest.mark.parametrize(
    ("annotations", "spec", "pod_address"),
    [
        ({"public-ip": "192.0.2.1"}, {"podCIDR": "10.42.3.0/24"}, "10.42.3.0"),
        ({"public-ip": "192.0.2.1"}, {"podCIDRs": ["fd42::/64", "10.42.3.128/25"]}, "10.42.3.128"),
        ({"public-ipv6": "2001:db8::1"}, {"podCIDRs": ["fd42::/64"]}, None),
        ({"public-ip": "192.0.2.1"}, {}, None),
        ({}, {"podCIDR": "10.42.3.0/24"}, None),
    ],
    ids=["ipv4", "dual-stack", "ipv6-only", "no-network-yet", "no-flannel"],
)
def test_node_is_pinged_at_the_first_address_of_its_ipv4_pod_network(annotations, spec, pod_address):
    annotations = {cni.FLANNEL_PREFIX + key: value for key, value in (annotations | {"backend-type": "vxlan"}).items()}

    assert cni.parse_flannel_peer(annotations, spec) == (pod_address and FlannelPeer("vxlan", "192.0.2.1", pod_address))


def test_failure_that_another_server_repeats_leaves_the_condition_unknown():
    cluster = Cluster(nodes_of(2))
    cluster.shell.run.side_effect = [
        answer(0, json.dumps({"source": source, "mtu": 1450, "reach": {target: "own-address"}}))
        for source, target in (("10.42.0.0", "10.42.1.0"), ("10.42.1.0", "10.42.0.0"))
    ]

    assert cluster.check() == UNKNOWN
