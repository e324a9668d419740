"""Creating the VMs of a restore, and starting the cluster on the first server."""

import json
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.k3s_manager.backup.node_files import NodeFiles
from homelab.k3s_manager.cluster.k3s_config import CONFIG_FILE, DEFAULT_DATA_DIR
from homelab.k3s_manager.flags.shared_config import CopiedFile
from homelab.model import Rebuild, Verdict
from homelab.model.settings import Secret
from homelab.operations.restore import steps
from homelab.operations.restore.steps import ClusterRestorer
from homelab.state import vm_notes
from homelab.state.journal import read_vm_history
from homelab.state.records.restore_progress import RestoreProgress, RestoreStep, VmRestoreState
from homelab.state.trust_store import ClusterStore
from support.fake_shell import done
from unit.builders import STOPPED, VM_STATUS, agent_node, k3s_node, node_config, node_facts, stopped, vm
from unit.k3s_manager.backup.fake_nodes import OTHER_PEM, SERVER_DIR, FakeCluster, context_with_state
from unit.operations.restore.inventories import ADDRESS, FIRST, backup, inventory, member

SECOND = "k3s-vm-pve2"
RUNNING = node_facts(Verdict.HEALTHY, vm())
LOADED = VmRestoreState(RestoreStep.LOADED, may_run_k3s=True)


@pytest.fixture
def context(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(steps, "create_downloader", Mock())
    pve = Mock(**{"vm_config.return_value": vm().config, "vm_status.return_value": VM_STATUS})
    return context_with_state(tmp_path, pve)


@pytest.fixture(autouse=True)
def machines(monkeypatch):
    cluster = FakeCluster(monkeypatch)
    by_name = {FIRST: cluster.add_server(FIRST), SECOND: cluster.add_agent(SECOND)}
    monkeypatch.setattr(steps.DataDisks, "ensure_mounted", lambda _, node, _vm: by_name[node.vm_name])
    monkeypatch.setattr(steps.DataDisks, "accept_restored", Mock())
    return by_name


def progress_of(context):
    return RestoreProgress(context.journal, "sha256")


def create_vms(context, monkeypatch, found, created):
    monkeypatch.setattr(steps.passes, "create_vms", lambda *_: dict(created))
    monkeypatch.setattr(steps.hardware, "with_saved_hardware", lambda _context, block, _saved: block)
    return ClusterRestorer(context, found, Path("backup"), progress_of(context)).create_missing_vms()


def resume(context, *others, saved=None):
    """Resume a restore that has loaded the database. The backup's file does not exist, so it cannot do that again."""
    found = inventory(RUNNING, *others, saved=saved, hold=LOADED)
    vms = {target.config.number: target.facts.vm for target in found.targets}
    ClusterRestorer(context, found, Path("backup"), progress_of(context)).start_cluster(vms)


def test_second_vm_with_the_same_old_vmid_on_one_host_gets_a_new_one(context, monkeypatch):
    lost = [node_facts(Verdict.ABSENT, config=node_config(number, name="pve1")) for number in (1, 2)]

    create_vms(context, monkeypatch, inventory(*lost, saved=backup(member(1), member(2))), {1: vm(), 2: vm()})

    assert [read_vm_history(context.journal, name).replacing.vmid for name in (FIRST, SECOND)] == [107, 0]


def test_vm_that_cannot_be_created_stops_the_restore(context, monkeypatch):
    found = inventory(stopped(), node_facts(Verdict.ABSENT, number=2))

    with pytest.raises(NodeFailed, match=f"not restored yet: {SECOND} could not be created") as failed:
        create_vms(context, monkeypatch, found, {})

    assert failed.value.cure == "Fix the errors above, or set NODE_ENABLED_2=0."


def being_rebuilt():
    server = vm({"tags": "homelab;homelab-server"})
    record = vm_notes.read(server.config)._replace(
        unfinished_rebuild=Rebuild(1, "scsi0", "local-zfs:vm-107-disk-0", True)
    )
    return node_facts(Verdict.HEALTHY, vm_notes.as_if_saved(server, record))


def test_rebuild_that_cannot_be_finished_stops_the_restore(context, monkeypatch):
    context.pve.vm.return_value = being_rebuilt().vm

    with pytest.raises(NodeFailed, match=f"the rebuild of {FIRST} is unfinished"):
        create_vms(context, monkeypatch, inventory(being_rebuilt()), {})


@pytest.mark.parametrize("after", [vm(), vm(**STOPPED)], ids=["running", "stopped"])
def test_k3s_is_disabled_after_a_rebuild_if_the_vm_runs(context, monkeypatch, machines, after):
    context.pve.vm.return_value = after

    assert create_vms(context, monkeypatch, inventory(being_rebuilt()), {}) == {1: after}
    assert machines[FIRST].has_run("systemctl disable --now k3s") == after.is_running


def test_resumed_restore_starts_the_server_with_the_database_that_it_has(context, machines):
    resume(context)

    assert machines[FIRST].units == {"k3s": "active"}
    assert progress_of(context).server_address
    assert context.report.warnings == ()


def test_empty_cluster_is_not_recorded_as_the_restored_one(context, machines):
    machines[FIRST].answers["get namespace kube-system"] = done("another-uid")

    with pytest.raises(NodeFailed, match="k3s created an empty cluster"):
        resume(context)

    assert (progress_of(context).server_address, ClusterStore(context.state_dir).load()) == ("", None)


def test_node_that_keeps_reporting_its_old_address_is_a_warning(context, machines):
    interfaces = [{"ifname": "eth0", "addr_info": [{"local": "192.0.2.100"}]}]
    machines[FIRST].answers["ip -j address"] = done(json.dumps(interfaces))

    resume(context)

    assert [f"still reports its old address, {ADDRESS}" in warning for warning in context.report.warnings] == [True]


def test_vm_that_is_not_in_the_backup_is_started_and_keeps_its_configuration(context, machines):
    machines[SECOND].write(CONFIG_FILE, "node-label: [own=1]\n")

    resume(context, stopped(2))

    assert context.pve.start_vm.call_args.args == ("pve2", 108)
    assert machines[SECOND].has_run("systemctl disable --now k3s-agent")
    assert machines[SECOND].read(CONFIG_FILE) == "node-label: [own=1]\n"


def test_setting_that_does_not_fit_the_vm_is_left_out_with_a_warning(context, machines):
    file = CopiedFile(CONFIG_FILE, "600", b"flannel-iface: bond0\nnode-label: [own=1]\n")
    saved = backup(member(), member(2, is_server=False))._replace(
        agents=(NodeFiles(SECOND, Secret(""), (file,), is_server=False),)
    )

    resume(context, stopped(2), saved=saved)

    written = machines[SECOND].read(CONFIG_FILE)
    assert ("own=1" in written, "bond0" in written) == (True, False)
    assert context.report.warnings == (
        f"Not restored: the setting flannel-iface of {SECOND} (the VM has no interface bond0).",
    )


def test_only_missing_vms_are_created(context, monkeypatch):
    create = Mock(return_value={2: vm()})
    monkeypatch.setattr(steps.passes, "create_vms", create)
    found = inventory(stopped(), node_facts(Verdict.ABSENT, number=2))

    ClusterRestorer(context, found, Path("backup"), progress_of(context)).create_missing_vms()

    create.assert_called_once_with(context, [node_config(2)])
    assert not progress_of(context).has_done(RestoreStep.MAKING, FIRST)


def test_vm_of_another_cluster_keeps_its_k3s(context, machines):
    machines[SECOND].write(f"{DEFAULT_DATA_DIR}/agent/server-ca.crt", OTHER_PEM)

    with pytest.raises(NodeFailed, match="belongs to another cluster"):
        resume(context, stopped(2))

    assert not machines[SECOND].has_run("systemctl disable")


def test_further_server_has_its_old_database_and_keys_moved_aside(context, machines, capsys):
    server = machines[SECOND] = machines[FIRST].cluster.add_server(SECOND)
    paths = [f"{SERVER_DIR}/db/etcd/name", f"{SERVER_DIR}/cred/passwd"]
    for path in paths:
        server.write(path, "old")

    resume(context, stopped(2))

    assert not any(map(server.read, paths))
    assert f"The old database of {SECOND} was moved to" in capsys.readouterr().out


def test_nodes_of_the_only_etcd_member_and_of_an_outside_agent_are_not_deleted(context, machines, monkeypatch):
    deleted = []
    monkeypatch.setattr(steps.K3sServer, "delete_node", lambda _, name: deleted.append(name))
    machines[FIRST].cluster.nodes |= {"pi4": agent_node("pi4"), "lost": k3s_node("lost")}

    resume(context)

    assert deleted == ["lost"]


@pytest.mark.parametrize(
    ("address", "allows_new_address", "is_loaded"),
    [(ADDRESS, False, True), ("192.0.2.100", False, False), ("192.0.2.100", True, True)],
)
def test_database_is_loaded_only_at_its_old_address_unless_a_new_one_is_allowed(
    context, machines, monkeypatch, address, allows_new_address, is_loaded
):
    monkeypatch.setattr(steps.archive, "open_database", nullcontext)
    monkeypatch.setattr(steps.restore, "load_database", Mock())
    machines[FIRST].answers["ip -j address"] = done(json.dumps([{"ifname": "eth0", "addr_info": [{"local": address}]}]))
    found = inventory(RUNNING, allows_new_address=allows_new_address)

    with nullcontext() if is_loaded else pytest.raises(NodeFailed, match="needs its old address"):
        ClusterRestorer(context, found, Path("backup"), progress_of(context)).start_cluster({1: vm()})

    assert steps.restore.load_database.called is is_loaded
