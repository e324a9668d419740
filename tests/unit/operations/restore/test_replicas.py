"""What a restore does and says about Longhorn's replicas."""

import json

import pytest

from homelab.k3s_manager.backup.manifest import VolumeRecord, manifest_from_json, manifest_to_json
from homelab.k3s_manager.workloads.longhorn_replicas import DRIVER, Replica
from homelab.model import Verdict
from homelab.operations.restore import replicas
from support.fake_shell import FakeShell, done
from unit.builders import node_facts, vm
from unit.operations.restore.inventories import FIRST, backup, inventory

HERE = Replica("apps/photos", FIRST, "/var/lib/longhorn/replicas/pvc-1-a")
ELSEWHERE = Replica("apps/photos", "metal", "/var/lib/longhorn/replicas/pvc-1-b")
FAILED = HERE._replace(has_failed=True)
KEPT = node_facts(Verdict.HEALTHY, vm())
LOST = node_facts(Verdict.ABSENT)


def assert_says(problems, phrases):
    for problem, phrase in zip(problems, phrases, strict=True):
        assert phrase in problem.what
        assert "mkdir" not in problem.cure


def with_driver(driver):
    return {"volumes": (VolumeRecord("pvc-1", "apps/photos", "csi", "", "", "1Gi", driver=driver),)}


@pytest.mark.parametrize("listed", [None, (), (FAILED, ELSEWHERE)])
def test_manifest_tells_no_replicas_from_unknown_ones(listed):
    document = json.loads(json.dumps(manifest_to_json(backup(replicas=listed).manifest)))

    assert manifest_from_json(document).replicas == listed
    assert ("longhorn_replicas" in document) is (listed is not None)


@pytest.mark.parametrize(
    ("listed", "phrases"),
    [
        ([HERE, ELSEWHERE], ["has to rebuild replicas of 1 volume (apps/photos)"]),
        ([HERE], ["no current data"]),
        ([HERE, ELSEWHERE._replace(has_failed=True)], ["no current data"]),
        ([HERE._replace(path="/etc/nologin")], []),
        ([HERE._replace(path="--help")], []),
    ],
)
def test_missing_replica_is_judged_by_what_is_left_and_no_system_path_is_blocked(listed, phrases):
    empty_machine = FakeShell(lambda *_: done(stderr="stat: cannot statx: No such file or directory", exit_code=1))

    assert_says(replicas.predict_missing(listed, {FIRST: empty_machine}), phrases)


@pytest.mark.parametrize(
    ("saved", "current", "phrases"), [(HERE, FAILED, ["outdated data"]), (HERE, HERE, []), (FAILED, FAILED, [])]
)
def test_replica_that_has_failed_since_the_backup_is_warned_about(saved, current, phrases):
    assert_says(replicas.describe_outdated([saved], [current]), phrases)


@pytest.mark.parametrize(
    ("node", "saved", "phrases"),
    [
        (KEPT, with_driver(DRIVER), ["can empty Longhorn volumes"]),
        (KEPT, with_driver(""), ["can empty Longhorn volumes"]),
        (KEPT, with_driver("nfs.csi.k8s.io"), []),
        (LOST, with_driver(DRIVER), []),
        (KEPT, {"replicas": ()}, []),
        (KEPT, {"replicas": (HERE,)}, ["different times"]),
        (KEPT, {"replicas": (HERE, ELSEWHERE)}, ["different times", "on metal"]),
        (LOST, {"replicas": (HERE,)}, []),
    ],
)
def test_restore_warns_of_the_surviving_replicas_that_it_cannot_protect(node, saved, phrases):
    assert_says(replicas.list_restore_warnings(inventory(node, saved=backup(**saved))), phrases)
