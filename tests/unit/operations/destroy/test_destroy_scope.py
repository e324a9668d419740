"""Which of homelab's VMs a new or resumed `destroy` covers."""

from pathlib import Path

import pytest

from homelab.model import K3sFacts, KnownCluster, VmRow
from homelab.model.settings import DroppedNode
from homelab.operations.destroy.scope import (
    Candidate,
    Exclusion,
    Setup,
    find_excluded,
    find_exclusion,
    find_exclusion_on_resume,
)
from homelab.state import destroyed
from homelab.state.journal import Journal
from homelab.state.records.destroy_progress import DestroyRecord, find_unfinished_destroy, record_destroy_start
from support.changes import replace
from support.clock import SteppingClock
from unit.builders import CONFIG, node_config, vm
from unit.operations.worlds import NO_ANSWER, k3s_with_servers, numbered_vm, with_notes

NAMED = Candidate(vm({"name": "one", "smbios1": "uuid=1"}), "ours", is_named=True, is_enabled=True)
DISABLED = NAMED._replace(is_enabled=False)
UNNAMED = DISABLED._replace(is_named=False)
RECORD = DestroyRecord(frozenset("2"), frozenset("2"), names=frozenset({"one"}))
OLD_RECORD = RECORD._replace(names=None)
SETUP = Setup(
    replace(CONFIG, nodes=(node_config(1), node_config(2)), k3s=replace(CONFIG.k3s, existing_servers=("192.0.2.107",))),
    KnownCluster(("a" * 64,)),
    k3s_with_servers(*map(numbered_vm, (1, 2, 3, 4))),
    record=None,
    unread=(),
)


@pytest.mark.parametrize(
    ("candidate", "others", "unread_count", "expected"),
    [
        (NAMED, [UNNAMED, UNNAMED], 0, None),
        (UNNAMED, [NAMED, NAMED], 0, None),
        (UNNAMED, [NAMED, NAMED], 1, Exclusion.MINORITY),
        (UNNAMED, [NAMED], 0, Exclusion.MINORITY),
        (UNNAMED, [], 0, Exclusion.MINORITY),
        (UNNAMED, [DISABLED, DISABLED], 0, Exclusion.MINORITY),
        (UNNAMED, [NAMED._replace(cluster="")] * 2, 0, Exclusion.MINORITY),
        (UNNAMED._replace(cluster=""), [NAMED, NAMED], 0, Exclusion.NO_BLOCK),
        (UNNAMED._replace(cluster="theirs"), [NAMED, NAMED], 0, Exclusion.OTHER_CLUSTER),
        (NAMED._replace(cluster="theirs"), [NAMED], 0, Exclusion.OTHER_CLUSTER),
    ],
)
def test_vm_without_a_block_is_covered_only_if_env_names_most_of_its_cluster(candidate, others, unread_count, expected):
    assert find_exclusion(candidate, [candidate, *others], "ours", unread_count) is expected


@pytest.mark.parametrize(
    ("candidate", "record", "members", "expected"),
    [
        (UNNAMED, RECORD._replace(uuids=frozenset("12")), "", None),
        (UNNAMED, RECORD, "12", Exclusion.NO_BLOCK),
        (NAMED, RECORD, "12", Exclusion.NOT_RECORDED),
        (NAMED, RECORD._replace(unseen_names=frozenset({"one"})), "", None),
        (UNNAMED, OLD_RECORD, "", Exclusion.NO_BLOCK),
        (NAMED, OLD_RECORD, "12", None),
        pytest.param(NAMED, OLD_RECORD, "", None, id="no-known-member-suggests-another-cluster"),
        (NAMED, OLD_RECORD, "1", Exclusion.NOT_RECORDED),
        (NAMED, DestroyRecord(), "1", None),
    ],
)
def test_resumed_destroy_covers_only_what_it_recorded(candidate, record, members, expected):
    assert find_exclusion_on_resume(candidate, record, set(members)) is expected


def test_record_is_read_back_and_resuming_does_not_add_names(tmp_path: Path):
    path = tmp_path / "journal.jsonl"
    record = RECORD._replace(unseen_names=frozenset({"one"}), env_file="/test.env")
    record_destroy_start(Journal(path, SteppingClock(0)), record)
    other = frozenset({"two"})
    record_destroy_start(Journal(path, SteppingClock(0)), DestroyRecord(unseen_names=other, names=other))

    assert find_unfinished_destroy(Journal(path, SteppingClock(0))) == record


@pytest.mark.parametrize(("only_names", "is_blocked"), [((), True), (("a", "b"), True), (("a", "c"), False)])
def test_limited_marker_does_not_block_an_env_with_other_vms(tmp_path: Path, only_names, is_blocked):
    destroyed.write_marker(tmp_path, only_names)

    assert destroyed.is_blocked(tmp_path, ["a", "b"]) is is_blocked


def member(number, ca_hash="a" * 12):
    return with_notes(numbered_vm(number), cluster_ca_hash=ca_hash)


def list_excluded(vms, **changes):
    return list(find_excluded(vms, SETUP._replace(**changes)))


@pytest.mark.parametrize(
    ("name", "k3s_facts", "is_kept"),
    [
        pytest.param("web", SETUP.k3s, False, id="no-node-has-its-name"),
        pytest.param("K3s-VM-pve4", SETUP.k3s, True, id="a-node-has-its-name"),
        pytest.param("", SETUP.k3s, True, id="its-name-is-unknown"),
        pytest.param("web", K3sFacts(is_wanted=True, problem=NO_ANSWER.problem), True, id="k3s-is-silent"),
    ],
)
def test_unreadable_vm_counts_against_the_majority_of_env_unless_it_is_no_member(name, k3s_facts, is_kept):
    excluded = list_excluded([member(1), member(2), member(3)], k3s=k3s_facts, unread=[VmRow(110, "pve4", name)])

    assert [(each.vm, each.reason) for each in excluded] == ([(member(3), Exclusion.MINORITY)] if is_kept else [])


@pytest.mark.parametrize(
    ("found", "reason", "needs_other_env"),
    [
        pytest.param(member(9), Exclusion.MINORITY, False, id="member-of-this-cluster"),
        pytest.param(member(9, "b" * 12), Exclusion.OTHER_CLUSTER, True, id="member-of-another-cluster"),
        pytest.param(numbered_vm(9), Exclusion.NO_BLOCK, False, id="never-joined"),
    ],
)
def test_only_a_member_of_another_cluster_needs_another_env_for_its_deletion(found, reason, needs_other_env):
    assert list_excluded([member(1), found]) == [(found, reason, needs_other_env)]


def test_vm_whose_block_is_invalid_is_still_in_env():
    dropped = DroppedNode(9, "pve9", (), vm_name="k3s-vm-pve9")

    assert list_excluded([numbered_vm(9)], config=replace(SETUP.config, dropped=(dropped,))) == []


def test_vms_in_env_are_not_set_aside_for_a_remembered_cluster_that_has_none_of_them():
    assert list_excluded([member(1, "b" * 12), member(2, "b" * 12)]) == []
