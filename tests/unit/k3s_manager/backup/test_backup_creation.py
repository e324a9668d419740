"""Manual, scheduled and safety backups of a cluster, and what happens if a part of them fails."""

import errno
import json
from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.errors import ExitCode, Failed, Interrupted, Problem
from homelab.health_checker.findings.cluster_backup_status import read_cluster_backup_status
from homelab.k3s_manager.backup import archive, create, directory, retention
from homelab.k3s_manager.backup.create import BackupWriter
from homelab.k3s_manager.backup.node_files import NodeFiles
from homelab.k3s_manager.backup.safety import take_safety_backup
from homelab.model import DAY_S, GIB, MIB, Facts, K3sFacts, KnownServer, Plan, Status
from homelab.model.settings import BackupConfig, Request, Secret
from homelab.operations.backup import workflow
from homelab.report import Report
from homelab.state.trust_store import ClusterStore
from support.fake_shell import done
from unit.builders import UUID, agent_node, config, k3s_node, node_config
from unit.k3s_manager.backup.fake_nodes import CLUSTER, OTHER_PEM, SNAPSHOT, FakeCluster, context_with_state

SERVER = k3s_node("k3s-vm-pve1")
K3S = K3sFacts(is_wanted=True, nodes=(SERVER,))
FACTS = Facts((), K3S)
DOWN = K3sFacts(is_wanted=True, problem=Problem("cannot reach the k3s cluster", "no route to host"))


@pytest.fixture
def share(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    for table in ("FSTAB", "MOUNTS", "PVE_LOCAL_LINK"):
        monkeypatch.setattr(directory, table, tmp_path / "none")
    (tmp_path / "share").mkdir()
    return tmp_path / "share"


@pytest.fixture
def context(tmp_path, share):
    ClusterStore(tmp_path).keep(CLUSTER._replace(servers=(KnownServer(SERVER.name, UUID, ()),)))
    settings = config(node_config(ip_config=f"ip={SERVER.ip_address}/24,gw=192.0.2.1"))
    return context_with_state(tmp_path, config=replace(settings, backup=BackupConfig(share)))


@pytest.fixture(autouse=True)
def server(monkeypatch):
    """The machine of every Node."""
    machine = FakeCluster(monkeypatch).add_server(SERVER.name)
    machine.answers["-o json "] = machine.answers["get --raw"] = done('{"metadata": {}, "items": []}')
    monkeypatch.setattr(create, "log_in_to_node", lambda *_: machine)
    monkeypatch.setattr(
        create, "read_node_files", lambda _, name, __, is_server: (NodeFiles(name, Secret(""), (), is_server), [])
    )
    serve_snapshot(monkeypatch, lambda: SNAPSHOT)
    observe(monkeypatch, FACTS)
    return machine


def serve_snapshot(monkeypatch, read):
    monkeypatch.setattr(create.datastore, "fetch_etcd", lambda _shell, _settings, write: write(read()))


def observe(monkeypatch, facts):
    monkeypatch.setattr(workflow, "K3sManager", lambda _: Mock(cluster=CLUSTER))
    monkeypatch.setattr(workflow, "VMHealthChecker", lambda *_: Mock(observe=lambda: facts))


def with_nodes(*nodes):
    return Facts((), K3S._replace(nodes=nodes))


# --- writing ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_share_full", [False, True])
def test_backup_fails_before_it_fills_either_disk(context, share, monkeypatch, is_share_full):
    free_bytes = {share if is_share_full else context.state_dir: 512 * MIB + len(SNAPSHOT) - 1}
    monkeypatch.setattr("shutil.disk_usage", lambda path: Mock(total=99 * GIB, free=free_bytes.get(path, GIB)))

    with pytest.raises(Failed, match="less than 512 MiB of disk space would be left"):
        BackupWriter(context, FACTS, CLUSTER).take()

    assert not any(share.iterdir())


@pytest.mark.parametrize("size_bytes", [0, 100 * MIB], ids=["unknown", "small"])
def test_empty_disk_takes_a_backup_whatever_its_size(context, monkeypatch, size_bytes):
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(total=size_bytes, free=size_bytes))

    path, _ = BackupWriter(context, FACTS, CLUSTER).take()

    assert path.exists()


def test_download_ends_at_the_size_that_a_restore_accepts(context, monkeypatch):
    monkeypatch.setattr(archive, "MAX_DATABASE_BYTES", len(SNAPSHOT) - 1)

    with pytest.raises(Failed, match="cannot back up this cluster: its database is larger than"):
        BackupWriter(context, FACTS, CLUSTER).take()


def test_incomplete_snapshot_is_discarded_and_expires_no_older_backup(context, share, monkeypatch):
    series = retention.series_of(context, CLUSTER)
    older = {series.path_at(context.clock.now() - days * DAY_S) for days in range(1, 60)}
    for path in older:
        path.touch()
    serve_snapshot(monkeypatch, lambda: SNAPSHOT[1:])

    with pytest.raises(Failed, match="failed verification and was discarded: the snapshot does not end"):
        workflow.run(context)

    assert set(share.iterdir()) == older


def test_directory_that_becomes_unusable_during_the_download_is_named(context, share, monkeypatch):
    def lose_share():
        share.rmdir()
        share.touch()
        return SNAPSHOT

    serve_snapshot(monkeypatch, lose_share)

    with pytest.raises(Failed, match=f"cannot use the backup directory {share}"):
        BackupWriter(context, FACTS, CLUSTER).take()


@pytest.mark.parametrize(
    ("nodes", "said"),
    [
        ([agent_node("a1")], "the cluster has no k3s server"),
        ([k3s_node("s1", is_ready=False)], "s1 is not Ready"),
        ([k3s_node("s1", is_ready=False), k3s_node("api-only", is_etcd=False)], "s1 is not Ready"),
    ],
)
def test_no_backup_is_written_without_a_server_that_has_the_database(context, share, nodes, said):
    with pytest.raises(Failed, match=said):
        BackupWriter(context, with_nodes(*nodes), CLUSTER).take()

    assert list(share.iterdir()) == []


def test_server_of_another_cluster_is_not_backed_up(context, share, server):
    server.answers["/cacerts"] = done(OTHER_PEM)

    with pytest.raises(Failed, match="it presents the CA of another cluster"):
        BackupWriter(context, FACTS, CLUSTER).take()

    assert list(share.iterdir()) == []


def test_host_path_on_an_outside_node_is_listed_as_a_volume_without_being_examined(context, server):
    pod = {
        "metadata": {"name": "jellyfin", "namespace": "media"},
        "spec": {
            "nodeName": SERVER.name,
            "volumes": [{"name": "films", "hostPath": {"path": "/srv/films"}}],
            "containers": [{"name": "main", "volumeMounts": [{"name": "films", "mountPath": "/films"}]}],
        },
        "status": {"phase": "Running"},
    }
    server.answers["get --raw"] = done(json.dumps({"metadata": {}, "items": [pod]}))

    path, _ = BackupWriter(context, FACTS, CLUSTER).take()

    assert [volume.path for volume in archive.read(path).manifest.volumes] == ["/srv/films"]
    assert not server.has_run("/srv/films")


def test_replicas_that_cannot_be_listed_are_unknown_and_do_not_prevent_the_backup(context, server):
    server.answers["get crd"] = done(stderr="etcdserver: request timed out", exit_code=1)

    path, _ = BackupWriter(context, FACTS, CLUSTER).take()

    manifest = archive.read(path).manifest
    assert manifest.replicas is None
    assert any("Longhorn's replicas" in gap for gap in manifest.gaps)


def test_expired_backup_that_cannot_be_deleted_is_a_warning_and_the_others_are_deleted(context):
    now = context.clock.now()
    series = retention.series_of(context, CLUSTER)
    stuck = series.path_at(now - 100 * DAY_S)
    stuck.mkdir()
    for days in range(1, 60):
        series.path_at(now - days * DAY_S).touch()
    before = {file.path for file in series.files()}

    deleted = BackupWriter(context, FACTS, CLUSTER).prune(now)

    assert deleted
    assert set(deleted) == before - {file.path for file in series.files()}
    assert [f"Cannot delete the expired backup {stuck}" in warning for warning in context.report.warnings] == [True]


def test_backup_deletes_the_partial_files_of_its_own_series_only(context, share):
    series = retention.series_of(context, CLUSTER)
    own, foreign = (share / f"{one.path_at(0).name}.part" for one in (series, series._replace(home="f" * 8)))
    own.touch()
    foreign.touch()

    path, _ = BackupWriter(context, FACTS, CLUSTER).take()

    assert set(share.iterdir()) == {path, foreign}


# --- safety backups ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("k3s", "cluster", "why"), [(DOWN, CLUSTER, "no route to host"), (K3S, None, "no k3s server responded")]
)
def test_change_does_not_start_if_the_cluster_cannot_be_read_for_its_backup(context, k3s, cluster, why):
    with pytest.raises(Failed, match=f"the upgrade was not started, because the backup failed: .*{why}"):
        take_safety_backup(context, Facts((), k3s), cluster, "upgrade")


def test_change_does_not_start_if_its_backup_cannot_get_the_name_that_protects_it(context):
    retention.series_of(context, CLUSTER).path_at(context.clock.now(), "upgrade").mkdir()

    with pytest.raises(Failed, match=r"the upgrade was not started.*cannot use the backup directory"):
        take_safety_backup(context, FACTS, CLUSTER, "upgrade")


def test_safety_backup_warns_about_what_it_lacks(context):
    take_safety_backup(context, with_nodes(SERVER, agent_node("a1", is_ready=False)), CLUSTER, "upgrade")

    assert context.report.warnings == ("The backup does not include the k3s configuration of a1 (a1 is not Ready).",)


def test_safety_backup_warns_if_the_share_lets_others_read_it(context, monkeypatch):
    write = archive.write

    def write_to_open_share(path, *contents):
        write(path, *contents)
        path.chmod(0o644)

    monkeypatch.setattr(archive, "write", write_to_open_share)

    take_safety_backup(context, FACTS, CLUSTER, "upgrade")

    assert ["other users can read them" in warning for warning in context.report.warnings] == [True]


# --- the command and scheduled backups --------------------------------------------------------------------------------


def test_command_reports_why_the_cluster_is_unreachable(context, monkeypatch):
    observe(monkeypatch, Facts((), DOWN))

    with pytest.raises(Failed, match="cannot reach the k3s cluster: no route to host"):
        workflow.run(context)


def test_command_in_a_proxmox_guest_writes_the_backup_and_warns_about_its_location(context, share):
    assert workflow.run(replace(context, own_macs=frozenset({"BC:24:11:00:00:08"}))) == ExitCode.OK

    assert len(retention.list_backups(share)) == 1
    assert ["stored in a Proxmox guest" in warning for warning in context.report.warnings] == [True]


@pytest.mark.parametrize(
    ("error", "statuses"), [(Interrupted("interrupted"), []), (KeyError("defect"), [Status.FAILED])]
)
def test_scheduled_backup_that_is_cut_short_lets_the_run_end_and_is_retried_at_once(
    context, share, monkeypatch, error, statuses
):
    context = replace(context, report=Report(is_cron=True))
    context.result.add_plan(Plan((), K3S))
    serve_snapshot(monkeypatch, Mock(side_effect=[error, SNAPSHOT]))

    workflow.create_backup_if_due(context)
    assert ([outcome.status for outcome in context.result.outcomes], list(share.iterdir())) == (statuses, [])

    workflow.create_backup_if_due(context)
    assert len(retention.list_backups(share)) == 1


@pytest.mark.parametrize(("is_frequent", "expected"), [(True, [1, 1, 2, 2, 3, 3]), (False, [1, 1, 1, 1, 2, 2])])
def test_frequent_schedule_retries_a_failed_backup_once_before_its_alert(context, monkeypatch, is_frequent, expected):
    settings = replace(context.config, request=Request(is_frequent=is_frequent))
    context = replace(context, config=settings, report=Report(is_cron=True))
    context.result.add_plan(Plan((), K3S))
    attempt = Mock(spec=workflow.create_backup, side_effect=Failed("cannot take a snapshot", "the server has gone"))
    monkeypatch.setattr(workflow, "create_backup", attempt)
    counts = []

    for minutes in (0, 4, 1, 5, 240, 5):
        context.clock.sleep(60 * minutes)
        workflow.create_backup_if_due(context)
        counts.append(attempt.call_count)

    assert counts == expected


@pytest.mark.parametrize(("number", "urgent"), [(errno.ENOSPC, {"k3s"}), (errno.EIO, set())])
def test_backup_that_finds_no_disk_space_is_reported_at_once(context, monkeypatch, number, urgent):
    def fail(*_):
        raise Failed("cannot write the backup") from OSError(number, "")

    context = replace(context, report=Report(is_cron=True))
    context.result.add_plan(Plan((), K3S))
    monkeypatch.setattr(workflow, "create_backup", fail)

    workflow.create_backup_if_due(context)

    assert context.result.urgent == urgent


def test_status_is_unknown_if_the_only_backup_is_encrypted_and_does_not_name_its_cluster(context, share):
    path = retention.BackupSeries(share, "f" * 8, is_encrypted=True).path_at(context.clock.now())
    path.write_text("age-encryption.org/v1\n")

    text, suggestion = read_cluster_backup_status(context, CLUSTER, K3S).finding(context.clock.now())

    assert text == f"unknown ({path.name} is encrypted, and may belong to this cluster)"
    assert suggestion.endswith(" backup")
