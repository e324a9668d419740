"""Finding a cluster's newest backup among those of several machines and clusters."""

import hashlib
import io
from contextlib import nullcontext
from dataclasses import replace

import pyrage
import pytest

from homelab import config
from homelab.errors import CannotBegin, Problem
from homelab.k3s_manager.backup import archive, encryption, retention
from homelab.k3s_manager.backup.catalog import Origin
from homelab.k3s_manager.backup.manifest import Backup, Manifest
from homelab.k3s_manager.backup.node_files import NodeFiles
from homelab.k3s_manager.backup.rollback_point import find_default
from homelab.model import KnownCluster
from homelab.model.settings import Secret, UnusableSetting
from homelab.operations.restore.keyring import Keyring
from homelab.operations.restore.source import find_latest, read_origin
from homelab.report import Report
from homelab.state.records.restore_progress import RestoreProgress
from homelab.state.records.upgrade_progress import record_upgrade_start
from unit.k3s_manager.backup.fake_nodes import context_with_state

NOW = 1_800_000_000
SNAPSHOT = bytes(512) + hashlib.sha256(bytes(512)).digest()
KEY = pyrage.x25519.Identity.generate()
OURS = KnownCluster(("ab" * 32,), uid="ours")
THEIRS = KnownCluster(("cd" * 32,), uid="theirs")
LAPTOP = "11111111"
SERVER = "22222222"
ORIGIN = Origin(LAPTOP, retention.cluster_id_of(OURS))
FORMS = ("plain", "encrypted", "encrypted by 1.8")


@pytest.fixture
def share(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    (tmp_path / "key").write_text(f"{KEY}\n")
    return tmp_path


def write(share, series_id, cluster, age_s, form="plain"):
    cluster_id = "" if form == "encrypted by 1.8" else retention.cluster_id_of(cluster)
    path = retention.BackupSeries(share, series_id, form != "plain", cluster_id).path_at(NOW - age_s)
    manifest = Manifest(NOW - age_s, "one", "v1.33.5+k3s1", "3.5.21", cluster.ca_hashes, cluster.uid, (), ())
    backup = Backup(manifest, Secret("token"), (NodeFiles("one", Secret("unit"), ()),), {})
    if form == "plain":
        archive.write(path, backup, io.BytesIO(SNAPSHOT))
    else:
        encryption.write(path, backup, io.BytesIO(SNAPSHOT), [str(KEY.to_public())], share)
    return path


def latest(share, origin=ORIGIN, *, has_key=False):
    report = Report()
    settings, _ = config.load_without_file({"BACKUP_DIR": str(share)})
    keyring = Keyring([share / "key"] if has_key else [], report)
    return find_latest(settings, report, NOW, keyring, lambda: origin), report.warnings


@pytest.mark.parametrize("origin", [ORIGIN, Origin(LAPTOP)], ids=["known-cluster", "unfinished-restore"])
@pytest.mark.parametrize("form", FORMS)
def test_newest_backup_of_the_cluster_is_chosen_whichever_machine_created_it(share, form, origin):
    write(share, LAPTOP, OURS, 30, form)
    newest = write(share, SERVER, OURS, 20, form)
    write(share, "33333333", THEIRS, 10, form)

    assert latest(share, origin, has_key=form == "encrypted by 1.8") == (newest, ())


@pytest.mark.parametrize("form", FORMS)
def test_new_machine_chooses_only_if_all_backups_belong_to_one_cluster(share, form):
    write(share, LAPTOP, OURS, 30, form)
    newest = write(share, SERVER, OURS, 20, form)
    assert latest(share, None, has_key=True) == (newest, ())

    write(share, "33333333", THEIRS, 40, form)
    with pytest.raises(CannotBegin, match="several clusters"):
        latest(share, None, has_key=True)


@pytest.mark.parametrize(("age_s", "is_named"), [(20, True), (40, False)])
def test_backup_of_an_unknown_cluster_is_named_if_it_is_newer(share, age_s, is_named):
    own = write(share, LAPTOP, OURS, 30)
    unknown = write(share, SERVER, OURS, age_s, "encrypted by 1.8")

    chosen, warnings = latest(share)

    assert (chosen, str(unknown) in "".join(warnings)) == (own, is_named)


def test_unreadable_backup_is_identified_by_another_of_its_series(share):
    write(share, LAPTOP, OURS, 30)
    write(share, SERVER, OURS, 40)
    newest = write(share, SERVER, OURS, 20)
    newest.write_text("damaged")

    assert latest(share) == (newest, ())


@pytest.mark.parametrize("form", FORMS)
def test_series_that_a_machine_prunes_has_only_its_own_files(share, form):
    own = write(share, LAPTOP, OURS, 30, form)
    write(share, SERVER, OURS, 20, form)

    series = retention.BackupSeries(share, LAPTOP, True, ORIGIN.cluster_id)

    assert [file.path for file in series.files()] == [own]


def test_backup_that_names_no_ca_is_identified_by_another_of_its_series(share):
    write(share, LAPTOP, OURS, 30)
    write(share, SERVER, OURS, 40)
    newest = write(share, SERVER, KnownCluster((), uid="unknown"), 20)

    assert latest(share) == (newest, ())


def test_default_directory_is_not_searched_in_place_of_an_unusable_backup_dir(share):
    settings, _ = config.load_without_file({"BACKUP_DIR": "off"})
    problem = Problem("BACKUP_DIR is invalid", "it is a relative path", "Use an absolute path.")
    unusable = (UnusableSetting("OTHER", Problem("other"), ()), UnusableSetting("BACKUP_DIR", problem, ()))
    (share / "homelab/backups").mkdir(parents=True)
    write(share / "homelab/backups", LAPTOP, OURS, 30)

    with pytest.raises(CannotBegin) as refused:
        find_latest(replace(settings, unusable=unusable), Report(), NOW, Keyring([], Report()), lambda: ORIGIN)

    assert refused.value.problem == Problem("cannot find the latest backup", str(problem), problem.cure)


def test_unfinished_restore_identifies_the_cluster_on_a_machine_that_does_not_know_it(share):
    context = context_with_state(share)
    ours = write(share, SERVER, OURS, 20)
    write(share, "33333333", THEIRS, 10)
    RestoreProgress(context.journal, "sha256").begin(str(ours))

    assert latest(share, read_origin(context)) == (ours, ())


def test_rollback_does_not_guess_among_the_upgrade_backups_of_several_clusters(share):
    context = context_with_state(share, config=config.load_without_file({"BACKUP_DIR": str(share)})[0])
    ours = retention.BackupSeries(share, LAPTOP, True, retention.cluster_id_of(OURS)).path_at(NOW - 20, "upgrade")
    theirs = retention.BackupSeries(share, SERVER, True, retention.cluster_id_of(THEIRS)).path_at(NOW - 10, "upgrade")
    ours.touch()
    theirs.touch()
    with pytest.raises(CannotBegin, match="no backup from an upgrade of this cluster"):
        find_default(context, None, nullcontext)

    record_upgrade_start(context.journal, ours, "v1.34.1+k3s1", {})

    assert find_default(context, None, nullcontext) == ours


def test_backup_that_a_wrong_clock_has_dated_in_the_future_is_not_the_latest(share):
    write(share, SERVER, OURS, -3600)
    newest = write(share, LAPTOP, OURS, 30)

    assert latest(share)[0] == newest
