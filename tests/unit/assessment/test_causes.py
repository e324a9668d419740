"""Which cause `status` names first, and which commands it suggests. test_recovery.py has those after a loss."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

from homelab.assessment.causes import Situation, find_causes
from homelab.clients.proxmox.errors import NO_QUORUM
from homelab.errors import Problem
from homelab.health_checker.findings.cluster_backup_status import ClusterBackupStatus
from homelab.model import ClusterStatus, Facts, K3sFacts, KnownServer, Obstacle, ProxmoxHost, Severity, Verdict
from homelab.model.health import Health, HealthFinding, HealthKind
from homelab.model.unfinished import UnfinishedWork, WorkKind
from homelab.planning import planner
from homelab.runtime.invocation import TYPED_AS
from unit.builders import NOW, config, node_config, node_facts, stopped, vm

UP = K3sFacts(is_wanted=True)
DOWN = UP._replace(problem=Problem("cannot query k3s", "connection refused", "Run:\n  journalctl"))
OFF = UP._replace(problem=Problem("", "it is stopped", "Run:\n  homelab start --all"), is_stopped_on_purpose=True)
HUNG = UP._replace(problem=Problem("", "its server hangs", "Run:\n  homelab restart"), is_diagnosed=True)
STEP = {"work": WorkKind.K3S_STEP}


def uuid_of(number):
    return f"00000000-0000-4000-8000-{number:012}"


def observed(number, state):
    identity = {"smbios1": f"uuid={uuid_of(99 if state in ('recreated', 'successor') else number)}"}
    running = node_facts(Verdict.HEALTHY, vm(identity, node=f"pve{number}", vmid=number), number=number)
    absent = node_facts(Verdict.ABSENT, number=number)
    unreachable = node_facts(Verdict.UNREACHABLE, number=number, cure="Run:\n  ping")._replace(reason="cannot reach it")
    return {
        "ok": running,
        "recreated": running,
        "successor": stopped(number, {**identity, "tags": "homelab;homelab-server"}),
        "hung": running._replace(verdict=Verdict.JOINING, is_hung=True, cure=HUNG.problem.cure),
        "stopped": stopped(number, identity),
        "kept": stopped(number, {**identity, "tags": "homelab;homelab-keep"}),
        "blocked": stopped(number, identity)._replace(
            verdict=Verdict.UNKNOWN, cure=NO_QUORUM.cure, obstacle=Obstacle.NO_QUORUM
        ),
        "unread": node_facts(Verdict.UNKNOWN, number=number, cure="Run:\n  homelab trust"),
        "gone": absent,
        "removed": absent._replace(config=node_config(number, is_enabled=False)),
        "offline": unreachable,
        "dead": unreachable._replace(cure=f"{unreachable.cure}\nOr run:\n  delete-vm {number}"),
        "unreachable": unreachable,
    }[state]


def situation(states, k3s, *, servers=3, is_quorate=True, backup="b.tar.gz", work=None):
    """Return the situation of VMs in these states, of which the first ones are servers."""
    numbered = list(enumerate(states.split(), start=1))
    nodes = tuple(observed(number, state) for number, state in numbered)
    known = [KnownServer(node.config.vm_name, uuid_of(node.config.number), ()) for node in nodes[:servers]]
    hosts = tuple(
        ProxmoxHost(f"pve{number}", "", state not in ("offline", "dead"), is_local=False) for number, state in numbered
    )
    facts = Facts(nodes, k3s._replace(known_servers=tuple(server.uuid for server in known)))
    file = SimpleNamespace(path=Path(backup), created_at=NOW - 120) if backup else None
    return Situation(
        planner.plan(config(*(node.config for node in nodes)), facts),
        ClusterStatus(hosts, is_quorate),
        NOW,
        known,
        [UnfinishedWork(work, "the work", "homelab resume")] if work else [],
        ClusterBackupStatus(Path(), file),
    )


@pytest.mark.parametrize(
    ("states", "k3s", "options", "texts", "commands"),
    [
        ("ok ok ok", UP, {}, [], []),
        ("ok ok kept", UP, {}, [], []),
        ("ok ok stopped", UP, {}, ["k3s-vm-pve3 is stopped"], ["start k3s-vm-pve3"]),
        ("ok ok gone", UP, {}, ["does not exist"], ["plan"]),
        ("ok ok hung", UP, {}, ["appears to hang"], ["restart"]),
        ("ok ok offline", UP, {}, ["pve3 is offline"], ["ping"]),
        ("ok ok ok dead dead", UP, {}, ["pve4, pve5 are offline"], ["ping", "delete-vm 4", "delete-vm 5"]),
        ("ok ok blocked", UP, {"is_quorate": False}, ["no quorum"], ["pvecm status", "pvecm expected 1"]),
        ("ok ok ok", DOWN, {}, ["connection refused"], ["journalctl"]),
        ("ok ok gone", DOWN, {}, ["connection refused"], ["journalctl"]),
        ("gone gone gone", DOWN, {}, ["cluster is gone"], []),
        ("gone gone gone", DOWN, {"servers": 0}, ["none of the VMs"], ["restore FILE", "journalctl"]),
        ("recreated gone gone", DOWN, {}, ["cluster is gone"], []),
        ("gone ok ok", DOWN, {"servers": 1}, ["only server"], []),
        ("gone gone ok", DOWN, {}, ["lost its quorum"], []),
        ("gone stopped ok", DOWN, {}, ["etcd has no quorum", "is stopped"], ["start k3s-vm-pve2"]),
        ("successor successor ok", DOWN, {}, ["etcd has no quorum", "are stopped"], ["start k3s-vm-pve1 k3s-vm-pve2"]),
        ("stopped kept ok", DOWN, {}, ["etcd has no quorum", "are stopped"], ["start k3s-vm-pve1 k3s-vm-pve2"]),
        ("offline offline ok", DOWN, {"is_quorate": False}, ["etcd has no", "Proxmox cluster", "offline"], ["ping"]),
        ("unreachable unreachable ok", DOWN, {}, ["connection refused", "Cannot reach it."], ["journalctl", "ping"]),
        ("unread unread ok", DOWN, {}, ["connection refused", "pve1, pve2: "], ["trust"]),
        ("unread ok ok", DOWN, {}, ["connection refused", "pve1: "], ["journalctl", "trust"]),
        ("stopped ok ok", DOWN, {"servers": 1}, ["only server", "is stopped"], ["start k3s-vm-pve1"]),
        ("stopped removed removed", DOWN, {}, ["only server", "is stopped"], ["start k3s-vm-pve1"]),
        ("kept ok ok", OFF, {"servers": 1}, ["cluster is off"], ["start --all"]),
        ("offline ok ok", DOWN._replace(is_diagnosed=True), {"servers": 1}, ["only server", "is offline"], ["ping"]),
        ("hung ok ok", HUNG, {"servers": 1}, ["its server hangs"], ["restart"]),
        ("gone gone gone", DOWN, {"work": WorkKind.RESTORE}, ["Unfinished"], ["resume"]),
        ("ok ok ok", DOWN, STEP, ["Unfinished"], ["resume"]),
        ("ok ok stopped", DOWN, STEP, ["Unfinished"], ["resume"]),
        ("ok stopped stopped", DOWN, STEP, ["etcd", "are", "Unfinished"], ["start k3s-vm-pve2 k3s-vm-pve3", "resume"]),
        ("offline ok", DOWN, {**STEP, "servers": 1}, ["only server", "is offline", "Unfinished"], ["ping", "resume"]),
        ("gone ok", DOWN, {**STEP, "servers": 1}, ["cluster is gone"], []),
        ("ok ok offline", UP, {"work": WorkKind.UPGRADE}, ["offline", "Unfinished"], ["ping", "resume"]),
        ("ok ok hung", UP, {"work": WorkKind.UPGRADE}, ["to hang", "Unfinished"], ["restart", "resume"]),
    ],
)
def test_each_cause_is_named_once_with_its_commands(monkeypatch, states, k3s, options, texts, commands):
    monkeypatch.setenv(TYPED_AS, "homelab")

    causes = find_causes(situation(states, k3s, **options))

    assert len(causes) == len(texts), causes
    assert all(text in cause.text for text, cause in zip(texts, causes, strict=True)), causes
    assert re.findall(r"\n +(?:homelab )?(.*)", "\n".join(cause.cure for cause in causes)) == commands


@pytest.mark.parametrize(
    ("states", "k3s", "servers", "why"),
    [
        ("ok offline offline", DOWN, 3, "etcd has no quorum without 2 of its 3 servers"),
        ("stopped stopped ok", DOWN, 2, "both k3s servers are down"),
        ("stopped stopped stopped", DOWN, 3, "all 3 k3s servers are down"),
        ("ok ok ok", DOWN, 3, "connection refused"),
        ("hung ok ok", HUNG, 1, "its server hangs"),
        ("offline ok ok", DOWN, 1, "the only k3s server, k3s-vm-pve1, is unavailable"),
    ],
)
def test_outage_has_its_reason_apart_from_its_text(states, k3s, servers, why):
    assert find_causes(situation(states, k3s, servers=servers))[0].why == why


@pytest.mark.parametrize(
    ("servers", "severity", "has_cure"),
    [(1, Severity.ERROR, False), (1, Severity.WARNING, True), (3, Severity.ERROR, True)],
)
@pytest.mark.parametrize("kind", [HealthKind.OLD_OS_DISK_ATTACHED, HealthKind.K3S_RESTARTS])
def test_outage_that_a_finding_explains_gets_no_advice_about_k3s(kind, servers, severity, has_cure):
    finding = HealthFinding(kind, "k3s-vm-pve1", severity, DOWN.problem, label="pve1")

    (cause,) = find_causes(situation("ok ok ok", DOWN, servers=servers)._replace(health=Health((finding,))))

    assert bool(cause.cure) is has_cure


@pytest.mark.parametrize(
    ("states", "silent", "backup", "commands"),
    [
        ("unreachable", {"pve1"}, "b.tar.gz", ["ping", "restore b.tar.gz ADDRESS"]),
        ("unreachable", {"pve1"}, "", ["ping"]),
        ("unreachable", set(), "b.tar.gz", ["journalctl", "ping"]),
        ("unreachable unreachable", {"pve1", "pve2"}, "b.tar.gz", ["ping", "restore b.tar.gz ADDRESS"]),
        ("unreachable ok", {"pve1"}, "b.tar.gz", ["journalctl", "ping"]),
    ],
)
def test_recovery_is_described_if_no_host_responds_at_all(monkeypatch, states, silent, backup, commands):
    monkeypatch.setenv(TYPED_AS, "homelab")

    causes = find_causes(situation(states, DOWN, servers=1, backup=backup)._replace(proxmox=None, silent_hosts=silent))

    cures = "\n".join(cause.cure for cause in causes)
    assert re.findall(r"\n +(?:homelab )?(.*)", cures) == commands
    guide = "Recover your only host" if states == "unreachable" else "Recover from a disaster"
    assert (guide in cures) is ("journalctl" not in commands)


@pytest.mark.parametrize(
    ("states", "k3s", "text"),
    [
        ("ok gone", UP, "k3s-vm-pve2 does not exist."),
        ("gone gone", UP, "k3s-vm-pve1, k3s-vm-pve2 do not exist."),
        ("ok hung", UP, "k3s-vm-pve2 is not responding to SSH or its guest agent, so it appears to hang."),
        ("ok unread", UP, "pve2: VM is unknown."),
        ("stopped stopped", DOWN, "Both k3s servers are down."),
    ],
)
def test_cause_is_a_sentence_that_names_its_subject_once(states, k3s, text):
    assert find_causes(situation(states, k3s))[0].text == text


def test_nobody_is_told_to_reinstall_proxmox_while_a_host_without_a_block_responds():
    dead = situation("dead", DOWN, servers=1)._replace(silent_hosts=frozenset({"pve1"}))
    members = (*dead.proxmox.members, ProxmoxHost("pve2", "", is_online=True, is_local=True))

    causes = find_causes(dead._replace(proxmox=dead.proxmox._replace(members=members)))

    assert not any("install Proxmox again" in cause.cure for cause in causes)


def test_interrupted_step_on_k3s_does_not_hide_that_no_host_responds():
    silent = situation("unreachable", DOWN, servers=1, **STEP)._replace(proxmox=None, silent_hosts={"pve1"})

    assert [cause.kind.value for cause in find_causes(silent)] == ["cluster-down", "host-unreachable", "unfinished"]


def test_outage_has_neither_reason_nor_cure_if_the_run_starts_a_server():
    outage = find_causes(situation("stopped ok ok", DOWN))[0]

    assert (outage.why, outage.cure) == ("", "")
