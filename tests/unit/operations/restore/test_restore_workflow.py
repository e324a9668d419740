"""How `restore` begins, resumes and ends."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.config.build import RawValues, build
from homelab.context.vm_inventory import VmInventory
from homelab.errors import CannotBegin, ExitCode, Failed, Interrupted, Problem
from homelab.model import ClusterStatus, K3sFacts, Plan, Rebuild, Verdict
from homelab.model.settings import Via
from homelab.operations.restore import relocation, workflow
from homelab.operations.restore.keyring import Keyring
from homelab.operations.restore.relocation import DeadHost, Relocation
from homelab.operations.restore.request import RestoreRequest
from homelab.operations.restore_scope import require_broken
from homelab.report import Report
from homelab.state.journal import Journal
from homelab.state.records.restore_progress import RestoreProgress, RestoreStep, find_unfinished_backup
from unit.builders import CONFIG, node_facts, past, stopped
from unit.k3s_manager.backup.fake_nodes import context_with_state
from unit.operations.restore.inventories import ADDRESS, FIRST, backup, inventory, member

FILE = Path("/backups/new.tar.gz")
REQUEST = RestoreRequest(Keyring([], Report()))
CONFIRMED = REQUEST._replace(assume_yes=True)


@pytest.fixture
def context(tmp_path, monkeypatch):
    monkeypatch.setattr(workflow.archive, "database_sha256", lambda _: "new")
    return context_with_state(tmp_path)


@pytest.fixture
def join_vms(monkeypatch):
    monkeypatch.setattr(workflow.passes, "join_vms", Mock())
    return workflow.passes.join_vms


def start_cluster(context, name="new"):
    """Record an unfinished restore whose first server runs."""
    progress = RestoreProgress(context.journal, name)
    progress.begin(f"/backups/{name}.tar.gz")
    progress.note(RestoreStep.RUNNING, FIRST, address=ADDRESS)


def test_other_backup_is_refused_once_an_unfinished_restore_has_started_its_cluster(context, join_vms, capsys):
    start_cluster(context, "old")

    assert workflow.run(context, backup(), FILE, REQUEST) == ExitCode.FAILED
    assert "restore /backups/old.tar.gz" in capsys.readouterr().err
    join_vms.assert_not_called()


def test_vms_are_not_given_up_once_the_restored_cluster_runs(context):
    start_cluster(context)
    request = REQUEST._replace(relocation=Relocation((DeadHost("pve2", (), (), ()),)))

    with pytest.raises(CannotBegin, match="cannot use --place: the restored cluster is already running"):
        workflow.run(context, backup(), FILE, request)


def test_server_that_starts_while_the_question_is_open_stops_the_restore(context, monkeypatch, capsys):
    answering = {}

    def confirm(_question):
        answering[FIRST] = ADDRESS
        return "y"

    monkeypatch.setattr(workflow, "take_inventory", lambda *_, **__: inventory(stopped(), answering=dict(answering)))
    monkeypatch.setattr(workflow, "create_downloader", Mock())

    assert workflow.run(replace(context, report=Report(ask=confirm)), backup(), FILE, REQUEST) == ExitCode.FAILED
    assert f"{FIRST} responds at {ADDRESS}" in capsys.readouterr().err
    assert not find_unfinished_backup(context.journal)


def test_dry_run_of_a_resumed_restore_joins_no_vm(context, join_vms, capsys):
    start_cluster(context)
    dry_run = replace(context, journal=Journal(context.state_dir / "journal.jsonl", context.clock, is_read_only=True))

    assert workflow.run(dry_run, backup(), FILE, REQUEST) == ExitCode.OK
    assert f"The cluster is running at {ADDRESS}. The other VMs would join it." in capsys.readouterr().out
    join_vms.assert_not_called()


def test_restore_that_is_interrupted_while_vms_join_stays_unfinished(context, join_vms, capsys):
    start_cluster(context)
    join_vms.side_effect = lambda *_: context.interruption.request(Interrupted("interrupted"))

    assert workflow.run(context, backup(), FILE, REQUEST) != ExitCode.OK
    assert f"restore {FILE}" in capsys.readouterr().err
    assert find_unfinished_backup(context.journal) == str(FILE)


@pytest.mark.usefixtures("join_vms")
def test_restore_ends_with_an_error_if_only_env_cannot_be_written(context, monkeypatch, capsys):
    start_cluster(context)
    monkeypatch.setattr(workflow.create_cluster, "save_servers", Mock(side_effect=Failed("cannot write .env")))
    monkeypatch.setattr(workflow, "report_health", Mock())
    monkeypatch.setattr(workflow, "K3sManager", lambda _: Mock(observe=lambda: K3sFacts(is_wanted=True)))
    monkeypatch.setattr(workflow.kubeconfig, "fetch_or_warn", lambda _: "kubectl get nodes")

    assert workflow.run(context, backup(), FILE, REQUEST) != ExitCode.OK

    said = "".join(capsys.readouterr())
    assert "cannot write .env" in said
    assert "The cluster is restored. To finish the remaining work" in said
    assert not find_unfinished_backup(context.journal)


@pytest.mark.parametrize(("exists", "are_skipped"), [(True, False), (False, True), (False, False)])
def test_copy_of_a_setup_script_is_used_only_if_it_is_missing_and_not_skipped(tmp_path, exists, are_skipped):
    script = tmp_path / "setup.sh"
    if exists:
        script.write_text("echo current")
    values = {"NODE_1": "pve1", "STORAGE_1": "local", "VM_SETUP_SCRIPT": str(script)}
    settings = replace(build(RawValues(values), Via.SSH), texts=values)
    saved = backup()._replace(env=values, setup_scripts={"VM_SETUP_SCRIPT": b"echo saved"})
    report = Report()

    settings = workflow.with_setup_scripts(settings, saved, tmp_path, report, are_skipped=are_skipped)

    uses_copy = not (exists or are_skipped)
    assert (settings.nodes[0].setup_scripts[0].backup_copy == b"echo saved") == uses_copy
    assert (len(report.warnings), settings.request.skips_setup_script) == (uses_copy, are_skipped)


@pytest.mark.parametrize("field", ["problem", "name_problem"])
def test_vms_of_a_dead_host_are_not_given_up_while_the_list_of_vms_is_incomplete(monkeypatch, field):
    incomplete = VmInventory((), **{field: Problem("cannot list the VMs", "timed out")})
    monkeypatch.setattr(relocation, "read_inventory", lambda _: incomplete)

    with pytest.raises(Failed, match="cannot list the VMs: timed out"):
        relocation.plan(Mock(config=CONFIG, is_offline=lambda _: True), backup(), {"pve1": "pve2"})


def test_stopped_vm_may_be_repaired_during_a_restore_only_if_its_rebuild_was_interrupted(context):
    RestoreProgress(context.journal, "new").begin(str(FILE))

    require_broken(context, [stopped(past=past(unfinished_rebuild=Rebuild(0, "scsi0", "old", True)))])
    with pytest.raises(Failed, match="is not finished"):
        require_broken(context, [stopped()])


@pytest.fixture
def restorer(monkeypatch):
    """Replace the steps that change the VMs, for a cluster whose only server is stopped."""
    monkeypatch.setattr(workflow, "take_inventory", Mock(return_value=inventory(stopped())))
    monkeypatch.setattr(workflow, "create_downloader", Mock())
    monkeypatch.setattr(workflow, "ClusterRestorer", Mock(return_value=Mock(workflow.ClusterRestorer)))
    return workflow.ClusterRestorer.return_value


def test_dry_run_changes_no_vm(context, restorer):
    dry_run = replace(context, journal=Journal(context.state_dir / "journal.jsonl", context.clock, is_read_only=True))

    assert workflow.run(dry_run, backup(), FILE, CONFIRMED) == ExitCode.OK
    assert restorer.mock_calls == []


@pytest.mark.parametrize("is_resumed", [False, True])
def test_declined_restore_changes_no_vm(context, restorer, is_resumed):
    if is_resumed:
        RestoreProgress(context.journal, "new").begin(str(FILE))

    assert workflow.run(replace(context, report=Report(ask=lambda _: "n")), backup(), FILE, REQUEST) == ExitCode.FAILED
    assert restorer.mock_calls == []


def test_yes_does_not_confirm_that_a_server_outside_proxmox_is_off(context, restorer):
    saved = backup(member(vm=None))
    workflow.take_inventory.return_value = inventory(stopped(), saved=saved)

    assert workflow.run(replace(context, report=Report(ask=lambda _: "y")), saved, FILE, CONFIRMED) == ExitCode.FAILED
    assert restorer.mock_calls == []


def test_restore_is_refused_before_the_question_without_proxmox_quorum(context, restorer):
    with pytest.raises(Failed, match="quorum"):
        workflow.run(replace(context, cluster=ClusterStatus((), is_quorate=False)), backup(), FILE, REQUEST)

    assert restorer.mock_calls == []


def test_no_vm_is_changed_if_the_k3s_release_of_the_backup_is_unavailable(context, restorer):
    workflow.create_downloader.return_value.check.side_effect = Failed("cannot download k3s")

    with pytest.raises(Failed, match="cannot download k3s"):
        workflow.run(context, backup(), FILE, CONFIRMED)

    assert restorer.mock_calls == []


def test_vm_is_not_created_on_another_host_with_the_pci_address_of_its_old_one(context, restorer, monkeypatch, capsys):
    values = {"NODE_1": "pve2", "STORAGE_1": "local", "VM_NAME_1": FIRST, "VM_OPTIONS": "--hostpci0 0000:01:00.0"}
    (block,) = build(RawValues(values), Via.SSH).nodes
    workflow.take_inventory.return_value = inventory(node_facts(Verdict.ABSENT, config=block))
    monkeypatch.setattr(workflow.passes, "plan_vms", lambda *_: Plan((), K3sFacts(is_wanted=False)))

    assert workflow.run(context, backup(), FILE, CONFIRMED) == ExitCode.FAILED

    assert "may be another device on pve2" in capsys.readouterr().err
    assert restorer.mock_calls == []


def test_no_vm_joins_if_the_first_server_has_failed(context, restorer, join_vms):
    restorer.start_cluster.side_effect = Failed("k3s created an empty cluster")

    assert workflow.run(context, backup(), FILE, CONFIRMED) != ExitCode.OK

    join_vms.assert_not_called()
    assert find_unfinished_backup(context.journal) == str(FILE)
