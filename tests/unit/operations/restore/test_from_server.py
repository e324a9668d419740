"""`restore --rollback --from-server`: which database it uses, and when it refuses."""

import json
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.errors import CannotBegin, ExitCode, NodeFailed
from homelab.k3s_manager.backup import rollback_nodes
from homelab.k3s_manager.cluster.k3s_config import CONFIG_FILE, DEFAULT_DATA_DIR
from homelab.k3s_manager.nodes.etcd_member import DATABASE, HASH_URL, METRICS_URL
from homelab.model import Facts, K3sFacts, Verdict
from homelab.operations.restore import from_server
from homelab.operations.restore.request import RestoreRequest
from homelab.report import Report
from homelab.state.journal import Journal
from homelab.state.records.rollback_progress import find_unfinished_rollback, record_rollback_start
from support.fake_shell import done
from unit.builders import STOPPED, node_config, node_facts, vm
from unit.k3s_manager.backup.fake_nodes import CLUSTER, OTHER_PEM, SERVER_DIR, FakeCluster, context_with_state

FIRST, SECOND, THIRD = "k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3"
DB = f"{SERVER_DIR}/db"


class Servers:
    """Three servers in VMs, which have the same data and report its revision."""

    def __init__(self, monkeypatch, state_dir):
        cluster = FakeCluster(monkeypatch)
        self.context = context_with_state(state_dir)
        self.machines = {name: cluster.add_server(name, system_uuid=f"uuid-{name}") for name in (FIRST, SECOND, THIRD)}
        self.stopped = set()
        self.disabled = set()
        for machine in self.machines.values():
            machine.write(f"{DB}/{DATABASE}", f"{CLUSTER.uid} uuid-{FIRST} uuid-{SECOND} uuid-{THIRD}")
            machine.write(f"{DB}/etcd/member/wal/0.wal", "")
            report_data(machine, revision=5)
        k3s = Mock(cluster=CLUSTER, **{"servers.known": CLUSTER, "servers.expecting_outages": nullcontext})
        k3s.data_disks.ensure_mounted = lambda node, _vm: self.machines[node.vm_name]
        self.context.pve.vm = lambda host, _vmid: self.read_vm(int(host[-1]))
        self.context.pve.start_vm = lambda host, *_, **__: self.stopped.remove(f"k3s-vm-{host}")
        monkeypatch.setattr(from_server, "K3sManager", lambda _: k3s)
        monkeypatch.setattr(from_server, "VMHealthChecker", lambda *_: Mock(observe=self.observe))
        monkeypatch.setattr(from_server.rollback_result, "conclude", lambda *_: ExitCode.OK)
        monkeypatch.setattr(rollback_nodes, "find_listening", lambda _: set())

    def read_vm(self, number):
        name = f"k3s-vm-pve{number}"
        values = {"tags": "homelab;homelab-server", "smbios1": f"uuid=uuid-{name}", "onboot": "0"}
        return vm(values, node=f"pve{number}", **STOPPED if name in self.stopped else {})

    def observe(self):
        blocks = [node_config(number, is_enabled=f"k3s-vm-pve{number}" not in self.disabled) for number in (1, 2, 3)]
        nodes = (node_facts(Verdict.HEALTHY, self.read_vm(block.number), config=block) for block in blocks)
        return Facts(tuple(nodes), K3sFacts(is_wanted=False))

    def roll_back(self, name="", off=()):
        return from_server.run(self.context, name, RestoreRequest(None, assume_yes=True, off=off))

    def list_loaded(self):
        """Return the name of a server for each time that it has loaded a database."""
        return [name for name, one in self.machines.items() for line in one.commands if "--cluster-reset" in line]

    def list_stopped(self):
        return [name for name, machine in self.machines.items() if machine.has_run("systemctl disable")]


def report_data(machine, *, revision, data_hash=7):
    machine.answers[METRICS_URL] = done(f"etcd_debugging_mvcc_current_revision {revision}\n")
    machine.answers[HASH_URL] = done(json.dumps({"hash": data_hash}))


@pytest.fixture
def servers(monkeypatch, tmp_path):
    return Servers(monkeypatch, tmp_path)


def test_unfinished_rollback_to_a_backup_must_be_resumed_first(servers):
    record_rollback_start(servers.context.journal, Path("backup.tar.gz"), "sha256", (), 0)

    with pytest.raises(CannotBegin, match="a rollback to a backup is not finished"):
        servers.roll_back()

    assert servers.list_stopped() == []


@pytest.mark.parametrize(
    ("path", "text", "why"),
    [
        (f"{DEFAULT_DATA_DIR}/agent/server-ca.crt", OTHER_PEM, f"{FIRST} has the CA of another cluster"),
        (CONFIG_FILE, "datastore-endpoint: postgres://db.example", "it has an external datastore"),
    ],
    ids=["other-cluster", "external-datastore"],
)
def test_unsuitable_server_is_refused_before_anything_is_stopped(servers, path, text, why):
    servers.machines[FIRST].write(path, text)

    with pytest.raises(NodeFailed, match=why):
        servers.roll_back()

    assert (servers.list_stopped(), find_unfinished_rollback(servers.context.journal)) == ([], None)


def test_server_that_disagrees_with_a_current_majority_is_not_used_despite_its_higher_revision(servers, capsys):
    report_data(servers.machines[FIRST], revision=9, data_hash=8)

    assert servers.roll_back() == ExitCode.OK
    assert servers.list_loaded() == [SECOND]
    assert f"{FIRST}: revision 9, not restored, disagrees with the majority" in capsys.readouterr().out


def test_server_that_is_declared_off_is_neither_started_nor_used(servers):
    servers.stopped = {FIRST}
    servers.disabled = {FIRST}

    assert servers.roll_back(off=(FIRST,)) == ExitCode.OK
    assert (servers.list_loaded(), servers.stopped, servers.machines[FIRST].commands) == ([SECOND], {FIRST}, [])


def test_server_that_was_removed_from_etcd_is_not_started_to_read_its_revision(servers, capsys):
    removed = servers.machines[FIRST]
    removed.write(f"{DB}/etcd/tombstone", "")
    removed.answers[METRICS_URL] = done(exit_code=7)

    assert servers.roll_back() == ExitCode.OK
    assert (servers.list_loaded(), removed.has_run("systemctl start")) == ([SECOND], False)
    assert f"{FIRST}: revision unknown" in capsys.readouterr().out


def test_other_servers_are_offered_if_the_named_one_boots_without_a_database(servers):
    servers.stopped = {FIRST}
    servers.machines[FIRST].run(["rm", "-r", DB])

    with pytest.raises(NodeFailed, match=f"{FIRST} has no etcd database") as failed:
        servers.roll_back(FIRST)

    assert (servers.list_loaded(), f"--from-server {SECOND}" in failed.value.cure) == ([], True)


def test_no_database_is_chosen_if_none_knows_the_cluster(servers):
    for machine in servers.machines.values():
        machine.write(f"{DB}/{DATABASE}", "an empty cluster")

    with pytest.raises(NodeFailed, match="no database is known to be that of the cluster"):
        servers.roll_back()

    assert servers.list_loaded() == []


def test_resumed_rollback_keeps_the_revision_of_a_server_that_was_turned_off_since(servers):
    report_data(servers.machines[THIRD], revision=9)
    servers.machines[THIRD].answers["systemctl disable"] = done(stderr="timed out", exit_code=1)
    with pytest.raises(NodeFailed, match="timed out"):
        servers.roll_back()
    del servers.machines[THIRD].answers["systemctl disable"]
    servers.machines[THIRD].answers[METRICS_URL] = done(exit_code=7)
    servers.stopped = {THIRD}

    assert servers.roll_back() == ExitCode.OK
    assert servers.list_loaded() == [THIRD]


def test_resumed_rollback_does_not_load_the_database_again(servers):
    servers.machines[THIRD].answers["systemctl enable"] = done(stderr="timed out", exit_code=1)
    with pytest.raises(NodeFailed, match="timed out"):
        servers.roll_back()
    del servers.machines[THIRD].answers["systemctl enable"]

    assert servers.roll_back() == ExitCode.OK
    assert servers.list_loaded() == [FIRST]
    assert [machine.units for machine in servers.machines.values()] == [{"k3s": "active"}] * 3


def test_dry_run_stops_no_server(servers, tmp_path):
    journal = Journal(tmp_path / "journal.jsonl", servers.context.clock, is_read_only=True)
    servers.context = replace(servers.context, journal=journal)

    assert (servers.roll_back(), servers.list_stopped()) == (ExitCode.OK, [])


def test_declined_rollback_stops_no_server(servers):
    context = replace(servers.context, report=Report(ask=lambda _: "n"))

    assert (from_server.run(context, "", RestoreRequest(None)), servers.list_stopped()) == (ExitCode.FAILED, [])


def test_running_server_without_a_database_is_refused_before_anything_is_stopped(servers):
    servers.machines[FIRST].run(["rm", "-r", DB])

    with pytest.raises(CannotBegin, match=f"{FIRST} is not a server with an etcd database"):
        servers.roll_back(FIRST)

    assert servers.list_stopped() == []


def test_restored_majority_overwrites_the_only_current_server_only_if_the_user_chooses_that(servers, monkeypatch):
    monkeypatch.setattr(from_server, "is_restored", lambda node: node.config.vm_name != FIRST)
    report_data(servers.machines[FIRST], revision=9, data_hash=8)

    with pytest.raises(CannotBegin, match=f"disagree with {FIRST}, which may have the only current data"):
        servers.roll_back()
    assert servers.list_stopped() == []

    assert (servers.roll_back(SECOND), servers.list_loaded()) == (ExitCode.OK, [SECOND])


def test_server_that_is_off_is_used_if_it_has_the_newest_data(servers):
    servers.stopped = {THIRD}
    report_data(servers.machines[THIRD], revision=9)

    assert (servers.roll_back(), servers.list_loaded()) == (ExitCode.OK, [THIRD])


def test_database_that_knows_only_its_own_server_is_not_used_despite_its_higher_revision(servers):
    servers.machines[FIRST].write(f"{DB}/{DATABASE}", f"{CLUSTER.uid} uuid-{FIRST}")
    report_data(servers.machines[FIRST], revision=9)

    assert (servers.roll_back(), servers.list_loaded()) == (ExitCode.OK, [SECOND])


def test_enabled_server_that_is_declared_off_is_not_started(servers):
    servers.stopped = {FIRST}

    with pytest.raises(NodeFailed, match="is not running"):
        servers.roll_back(off=(FIRST,))

    assert (servers.stopped, servers.list_stopped()) == ({FIRST}, [])


def test_agent_does_not_count_when_a_majority_outvotes_a_server(servers, monkeypatch):
    monkeypatch.setattr(from_server.rollback, "start_cluster", lambda *_: None)
    agent = servers.machines[FIRST].cluster.add_agent("k3s-vm-pve4", system_uuid="uuid-agent")
    servers.machines[agent.node.name] = agent
    found = vm({"tags": "homelab;homelab-agent", "smbios1": "uuid=uuid-agent"}, node="pve4")
    facts = servers.observe()
    servers.observe = lambda: facts._replace(nodes=(*facts.nodes, node_facts(Verdict.HEALTHY, found, number=4)))
    report_data(servers.machines[FIRST], revision=9, data_hash=8)

    assert (servers.roll_back(), servers.list_loaded()) == (ExitCode.OK, [SECOND])


@pytest.mark.parametrize("stopped", [set(), {THIRD}])
def test_longhorn_is_mentioned_as_a_possibility_only_if_a_vm_cannot_be_asked(servers, capsys, stopped):
    servers.stopped |= stopped

    servers.roll_back()

    assert ("If you use Longhorn" in capsys.readouterr().out) is bool(stopped)


def test_only_server_is_not_waited_for_if_its_etcd_does_not_answer(servers):
    facts = servers.observe()
    servers.observe = lambda: facts._replace(nodes=facts.nodes[:1])
    servers.machines[FIRST].answers[METRICS_URL] = done(exit_code=7)

    assert (servers.roll_back(), servers.list_loaded()) == (ExitCode.OK, [FIRST])
    assert sum(METRICS_URL in line for line in servers.machines[FIRST].commands) == 1
