"""The way out for each combination of restored, stopped and disagreeing servers."""

from types import SimpleNamespace

import pytest

from homelab.errors import Problem
from homelab.model import DataDisk, K3sFacts, Verdict
from homelab.planning.servers.restored_servers import Server, State, Way, judge, list_servers
from unit.builders import k3s_node, node_facts, past, stopped, vm

STATES = {state.name.lower(): state for state in State}


def judged(text):
    """Judge servers a, b and so on. Each word is a state, with * if it is restored and =HASH if that is known."""
    servers, hashes = [], {}
    for number, (name, word) in enumerate(zip("abcde", text.split(), strict=False)):
        state, _, value = word.lstrip("*").partition("=")
        vm = SimpleNamespace(vmid=100 + number, node="pve", config=SimpleNamespace(name=name))
        servers.append(Server(name, STATES[state], "*" in word, None if state in ("unreachable", "deleted") else vm))
        hashes |= {name: value} if value else {}
    return judge(servers, hashes)


@pytest.mark.parametrize(
    ("servers", "way", "trusted", "held"),
    [
        ("*working=1 *working=1 *working=1", Way.ACCEPT, "abc", ""),
        ("*working=1 working=1 working=1", Way.ACCEPT, "abc", ""),
        ("*off working working", Way.REJOIN, "bc", ""),
        ("*working working=1 working=1", Way.REJOIN, "bc", ""),
        ("*working=1 *working=1 *working=2", Way.REJOIN, "ab", ""),
        ("*working=1 *working=1 deleted", Way.REJOIN, "ab", ""),
        ("*working=1 *working=1 off", Way.REJOIN, "ab", "c"),
        ("*working=1 working=1 working=2", Way.REJOIN, "ab", "c"),
        ("*working=1 working=1 not_ready", Way.REJOIN, "ab", "c"),
        ("*not_ready working working working off", Way.REJOIN, "bcd", ""),
        ("*off off off", Way.START_OTHERS, "", "a"),
        ("*off working off", Way.START_OTHERS, "", "a"),
        ("*working off off", Way.START_OTHERS, "", "abc"),
        ("*working=1 excluded excluded", Way.START_OTHERS, "", "abc"),
        ("*working working off", Way.ROLL_BACK, "", "abc"),
        ("*off *off *off", Way.ROLL_BACK, "", "abc"),
        ("*off *off working", Way.ROLL_BACK, "", "ab"),
        ("*off working", Way.ROLL_BACK, "", "a"),
        ("*working *working *working", Way.ROLL_BACK, "", "abc"),
        ("*working=1 working=2 working=3", Way.ROLL_BACK, "", "abc"),
        ("*working=1 *working=1 unreachable", Way.ROLL_BACK, "", "abc"),
    ],
)
def test_servers_are_judged_together(servers, way, trusted, held):
    judgement = judged(servers)

    assert (judgement.way, set(judgement.trusted), set(judgement.held)) == (way, set(trusted), set(held))


@pytest.mark.parametrize(
    ("servers", "steps"),
    [
        ("*off *off *off", ["--from-server", "qm start 100", "qm start 102"]),
        ("*working off off", ["qm shutdown 100", "start b c", "rebuild a"]),
        ("*working=1 *working=1 off", ["--from-server c", "rebuild c"]),
        ("unreachable *off *off", ["bring back a", "--from-server"]),
    ],
)
def test_cure_has_its_steps_in_a_safe_order(servers, steps):
    cure = judged(servers).held["c"].cure

    assert sorted(steps, key=cure.index) == steps
    assert ("qm start" in cure) == (servers == "*off *off *off")


@pytest.mark.parametrize(("is_silent", "is_shared"), [(False, True), (True, False)])
def test_stopped_server_has_peers_if_another_machine_answers_although_none_is_remembered(is_silent, is_shared):
    blind = K3sFacts(is_wanted=True, problem=Problem("cannot query k3s"), is_unreachable=True, is_silent=is_silent)

    assert blind.is_shared_by(stopped(values={"tags": "homelab-server"}).found) is is_shared


@pytest.mark.parametrize(
    ("others", "state"),
    [([k3s_node("k3s-vm-pve2", is_ready=False)], State.NOT_READY), ([], State.EXCLUDED)],
    ids=["not Ready", "joined after the backup"],
)
def test_running_server_beside_a_restored_one_counts_even_if_k3s_does_not_list_it(others, state):
    history = past(data_disk=DataDisk("tank:vm-107-disk-1", 1.0, "first"))
    restored = node_facts(Verdict.HEALTHY, vm({"vmgenid": "second"}), past=history)
    current = node_facts(Verdict.JOINING, vm({"tags": "homelab-server"}, node="pve2", vmid=108), number=2)
    cluster = K3sFacts(is_wanted=True, nodes=(k3s_node("k3s-vm-pve1"), *others))

    listed = list_servers([restored, current], cluster, ())

    assert [(server.state, server.is_restored) for server in listed] == [(State.WORKING, True), (state, False)]
