"""A large journal drops old entries without changing what its readers find, and stays bounded over years."""

import os
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from homelab.model import DAY_S, FormerNode, VmCreation
from homelab.state import compaction
from homelab.state import journal as events
from homelab.state.compaction import MAX_OLD_BYTES, MIN_KEPT_S, RETENTION_S, compact
from homelab.state.journal import COMPACT_AT_BYTES, Journal
from homelab.state.records import agent_flags, args_backup, cluster_records, first_server, pod_probes
from homelab.state.records.k3s_change import K3sChange, NewRelease, record_change
from homelab.state.records.restore_progress import RestoreProgress, RestoreStep, record_restore_end
from homelab.state.records.upgrade_progress import find_last_upgrade, record_upgrade_end, record_upgrade_start
from support.clock import START, SteppingClock

pytestmark = pytest.mark.slow

LABELLED = FormerNode("agent", ("disk=ssd",), ())
CREATIONS = [VmCreation(node, vmid, "local-lvm", ()) for node, vmid in (("pve1", 100), ("pve1", 101), ("pve2", 100))]


@pytest.fixture
def clock() -> SteppingClock:
    return SteppingClock()


@pytest.fixture
def path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(os, "fsync", lambda _: None)
    return tmp_path / "journal.jsonl"


def compacted_later(path: Path, clock: SteppingClock) -> Journal:
    """Make the journal large, and return it as a run reads it after another run has compacted it."""
    journal = Journal(path, clock)
    journal.end(journal.begin("w" * COMPACT_AT_BYTES, "pve1"), "done")
    clock.advance(RETENTION_S + 1)
    Journal(path, clock)
    assert path.stat().st_size < COMPACT_AT_BYTES
    return Journal(path, clock)


def test_old_records_of_open_work_are_kept(path, clock):
    old = Journal(path, clock)
    pod_probes.record_failure(old, "a", "boot")
    pod_probes.record_end(old, "b")
    events.record_leaving_node(old, "a", LABELLED)
    agent_flags.record(old, "a", ())
    first_server.record_check_due(old)
    args_backup.record(old, ["goal"], Path("backup"), ["vm"])

    journal = compacted_later(path, clock)

    assert pod_probes.has_failed(journal, "a")
    assert events.has_left_k3s(journal, "a")
    assert agent_flags.find(journal, "a") == ()
    assert first_server.is_check_due(journal)
    assert args_backup.list_open_nodes(journal) == {"vm"}


def test_records_about_different_subjects_are_kept_whichever_fields_name_them(path, clock):
    old = Journal(path, clock)
    for creation in CREATIONS:
        events.record_creation(old, creation)
    for name in ("a", "b"):
        old.note("new-kind", storage=name)

    journal = compacted_later(path, clock)

    assert [events.find_creation(journal, creation.node, creation.vmid) for creation in CREATIONS] == CREATIONS
    assert all(journal.latest(("new-kind",), storage=name) for name in ("a", "b"))


def test_record_stays_ended_by_an_entry_of_another_operation(path, clock):
    old = Journal(path, clock)
    cluster_records.record_vms_for_new_cluster(old)
    old.note(events.BOOTSTRAPPING, uuid="a")
    events.end_cluster_creation(old)
    restore = RestoreProgress(old, "digest")
    restore.begin("backup")
    restore.note(RestoreStep.LOADED, "vm")
    record_restore_end(old)

    journal = compacted_later(path, clock)

    assert not cluster_records.are_vms_for_new_cluster(journal)
    assert not RestoreProgress(journal, "digest").has_done(RestoreStep.LOADED, "vm")


def test_labels_in_a_record_of_an_earlier_version_are_kept(path, clock):
    old = Journal(path, clock)
    old.note("replacing", vm="vm", carried={"uuid": "a", "role": "agent", "labels": ["disk=ssd"]})

    assert events.find_former_node(compacted_later(path, clock), "vm", None) == LABELLED


def test_write_that_ended_long_after_it_began_does_not_end_a_later_one(path, clock):
    old = Journal(path, clock)
    number = old.begin("w" * COMPACT_AT_BYTES, "pve1")
    clock.advance(RETENTION_S + 1)
    old.end(number, "done")

    Journal(path, clock).begin("later", "pve1")

    assert [write.request for write in Journal(path, clock).list_unanswered_writes()] == ["later"]


def test_flood_of_one_kind_does_not_displace_a_record_within_a_year():
    failed = {"at": START, "event": "pod-probe-failed"}
    flood = [{"at": START + 1, "event": "noise", "text": letter * MAX_OLD_BYTES} for letter in "ab"]

    assert failed in compact([failed, *flood], START + MIN_KEPT_S - 1)


ENTRIES = st.lists(
    st.fixed_dictionaries(
        {
            "at": st.sampled_from([START - 2 * MIN_KEPT_S, START - 2 * RETENTION_S, START]),
            "event": st.sampled_from("abc"),
        },
        optional={"subject": st.sampled_from("xy")},
    ),
    max_size=30,
)


@given(ENTRIES, st.sets(st.sampled_from("abc")), st.sampled_from(["", "x", "y"]), st.sampled_from([200, MAX_OLD_BYTES]))
def test_reader_finds_the_same_entry_as_before_or_none_for_lack_of_room(entries, asked, subject, room_bytes):
    def find_newest(among):
        matches = (entry for entry in among[::-1] if entry["event"] in asked and subject in entry.get("subject", ""))
        return next(matches, None)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(compaction, "MAX_OLD_BYTES", room_bytes)
        found = find_newest(compact(entries, START))

    assert found is find_newest(entries) or (found is None and room_bytes < MAX_OLD_BYTES)


def use_for_a_month(journal: Journal, clock: SteppingClock, month: int) -> None:
    """Renew and upgrade six VMs, one of which is new and is then deleted while it is cordoned."""
    uuids = [f"{number:036}" for number in (*range(5), 100 + month)]
    record_upgrade_start(journal, Path(f"/home/me/backups/before-upgrade-{month}.tar.gz"), "v1", {})
    for vmid, uuid in enumerate(uuids, 100):
        journal.note(events.CORDONED, uuid=uuid)
        events.record_creation(journal, VmCreation("pve1", vmid, "local-lvm", ()))
        with journal.write(f"POST /nodes/pve1/qemu/{vmid}/config", "pve1", vmid) as record_task:
            record_task(f"UPID:pve1:{month:08X}")
        journal.note("agent-seen", system=f"{uuid} {month}")
        release = NewRelease(f"v1.33.{month}+k3s1", f"v1.33.{month + 1}+k3s1", can_roll_back=True)
        record_change(journal, K3sChange(release, uuid, f"k3s-vm-{vmid}", "k3s", f"{month:032}"))
        journal.note(events.RECONFIGURED, uuid=uuid)
        journal.note(pod_probes.DUE, uuid=uuid)
        pod_probes.record_end(journal, uuid)
        journal.note(events.UNCORDONED, uuid=uuid)
    record_upgrade_end(journal)
    journal.note(events.CORDONED, uuid=uuids[-1])
    events.record_leaving_node(journal, uuids[-1], LABELLED)
    for _ in range(30):
        journal.note("health-checked")
        clock.advance(DAY_S)


def test_journal_keeps_an_open_record_for_ten_years_and_then_stops_growing(path, clock):
    pod_probes.record_failure(Journal(path, clock), "a", "boot")
    Journal(path, clock).begin("never answered", "pve9")
    sizes = []
    for year in range(16):
        journal = Journal(path, clock)
        sizes.append(path.stat().st_size)
        if year == 10:
            assert pod_probes.has_failed(journal, "a")
            assert [write.request for write in journal.list_unanswered_writes()] == ["never answered"]
        for month in range(12 * year, 12 * year + 12):
            use_for_a_month(journal, clock, month)

    assert max(sizes) < 1.1 * MAX_OLD_BYTES
    assert find_last_upgrade(Journal(path, clock)).is_finished
