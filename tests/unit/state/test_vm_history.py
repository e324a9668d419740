"""The stored history of each VM and of the k3s cluster."""

from __future__ import annotations

from pathlib import Path

import pytest

from homelab.errors import HomelabError, Misunderstood
from homelab.model import (
    Claim,
    FormerNode,
    KnownCluster,
    KnownServer,
    PreservedSettings,
    VmConfig,
    VmCreation,
    VmHistory,
)
from homelab.model.history import UnattendedStart
from homelab.state import journal
from homelab.state.journal import (
    NODE_SETTINGS_APPLIED,
    STARTED_UNATTENDED,
    Journal,
    end_recreation,
    find_creation,
    find_former_node,
    read_vm_history,
    record_creation,
    record_deletion,
    record_leaving_node,
    record_unattended_start,
)
from homelab.state.trust_store import ClusterStore
from support.clock import START, SteppingClock
from unit.recorded import noted


@pytest.fixture
def clock() -> SteppingClock:
    return SteppingClock()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "journal.jsonl"


# --- the past of a VM --------------------------------------------------------------------------------------------

CARRIED = PreservedSettings(
    107,
    "u-1",
    {"net0": "BC:24:11:00:00:01"},
    {"startup": "order=1"},
    frozenset({"a", "b"}),
    "lab",
    ("local-lvm:vm-107-disk-0",),
)


def test_vm_history_is_read_from_its_journal_entries(path: Path, clock: SteppingClock) -> None:
    journal = Journal(path, clock)
    assert read_vm_history(journal, "vm") == VmHistory()
    record_unattended_start(journal, "vm", "u-1")
    journal.note("replaced", vm="other")

    assert read_vm_history(Journal(path, clock), "vm") == VmHistory(unattended_starts=(UnattendedStart(START),))


def machine(uuid: str) -> VmConfig:
    return VmConfig({"smbios1": f"uuid={uuid}"})


def described(notes: str) -> VmConfig:
    return VmConfig({"description": notes})


def test_history_is_not_inherited_by_another_vm_with_the_same_name(path: Path, clock: SteppingClock) -> None:
    journal = Journal(path, clock)
    journal.note(STARTED_UNATTENDED, vm="vm", uuids=("u-1", "u-0"))
    clock.sleep(60)
    record_unattended_start(journal, "vm", "u-9")

    for known in (journal, Journal(path, clock)):
        pasts = [read_vm_history(known, "vm", machine(uuid)) for uuid in ("u-1", "u-0", "u-9", "u-2")]
        assert [[start.at for start in past.unattended_starts] for past in pasts] == [
            [START],
            [START],
            [START + 60],
            [],
        ]
        assert read_vm_history(known, "vm").unattended_starts[-1].at == START + 60


def test_legacy_history_recorded_by_name_still_counts(path: Path, clock: SteppingClock) -> None:
    Journal(path, clock).note("struck", vm="vm")

    assert journal.read_vm_history(Journal(path, clock), "vm", machine("u-1")).recent_starts == (
        UnattendedStart(START, was_futile=False),
    )


def test_start_is_futile_only_until_a_run_sees_the_vm_ready(path: Path, clock: SteppingClock) -> None:
    written = Journal(path, clock)
    record_unattended_start(written, "vm", "u-1")
    journal.record_futile_start(written, "vm", "u-1", has_stopped=True, not_ready_since=12.0)
    futile = read_vm_history(Journal(path, clock), "vm").recent_starts
    journal.record_late_readiness(written, "vm", "u-1")

    assert futile == (UnattendedStart(START, was_futile=True, has_stopped=True, not_ready_since=12.0),)
    assert read_vm_history(Journal(path, clock), "vm").recent_starts == (UnattendedStart(START),)


def test_rebuild_is_remembered_until_it_is_finished(path: Path, clock: SteppingClock) -> None:
    journal = Journal(path, clock)
    record_deletion(journal, "vm", "pve1", CARRIED)
    assert read_vm_history(Journal(path, clock), "vm").replacing == CARRIED

    end_recreation(journal, "vm", machine("u-2"))
    assert read_vm_history(Journal(path, clock), "vm") == VmHistory()


def begun_by_an_earlier_version(path: Path, clock: SteppingClock, **more: object) -> Journal:
    """Return a journal from a version that recorded the VM's Node together with the rebuild."""
    carried = {**CARRIED._asdict(), "tags": sorted(CARRIED.tags), "role": "homelab-agent", **more}
    Journal(path, clock).note("replacing", vm="vm", node="pve1", carried=carried)
    return Journal(path, clock)


def test_replacement_vm_inherits_the_role_of_its_predecessor(path: Path, clock: SteppingClock) -> None:
    assert read_vm_history(Journal(path, clock), "vm", machine("u-2")).role == ""
    journal = begun_by_an_earlier_version(path, clock)
    assert read_vm_history(journal, "vm") == VmHistory(replacing=CARRIED, role="homelab-agent")
    assert read_vm_history(journal, "other") == VmHistory()
    end_recreation(journal, "vm", machine("u-2"))

    for known in (journal, Journal(path, clock)):
        assert read_vm_history(known, "vm", machine("u-2")) == VmHistory(role="homelab-agent")
    assert read_vm_history(Journal(path, clock), "vm", machine("u-3")).role == ""
    journal.note(NODE_SETTINGS_APPLIED, uuid="u-2")
    assert (
        read_vm_history(journal, "vm", machine("u-2"))
        == read_vm_history(Journal(path, clock), "vm", machine("u-2"))
        == VmHistory()
    )


def test_removed_node_is_remembered_until_its_successor_matches_it(path: Path, clock: SteppingClock) -> None:
    left = FormerNode("homelab-server", ("zigbee=true",), ("weak=yes:NoSchedule",))
    journal = Journal(path, clock)
    assert find_former_node(journal, "vm", machine("u-1")) is None
    record_leaving_node(journal, "u-1", left)

    for known in (journal, Journal(path, clock)):
        assert find_former_node(known, "vm", machine("u-1")) == left
        assert find_former_node(known, "vm", machine("u-2")) is None
    journal.note(NODE_SETTINGS_APPLIED, uuid="u-1")
    assert find_former_node(Journal(path, clock), "vm", machine("u-1")) is None


@pytest.mark.parametrize(("end", "is_known"), [("replaced", True), ("given-up", False)])
def test_labels_recorded_by_an_earlier_version_apply_to_the_replacement_vm(
    path: Path, clock: SteppingClock, end: str, is_known: bool
) -> None:
    uuid = "u-1" if end == "given-up" else "u-2"
    begun_by_an_earlier_version(path, clock, labels=["zigbee=true"]).note(end, vm="vm", uuids=(uuid,))

    former = find_former_node(Journal(path, clock), "vm", machine(uuid))
    assert former == (FormerNode("homelab-agent", ("zigbee=true",)) if is_known else None)


@pytest.mark.parametrize(("tags", "is_known"), [("homelab;homelab-unfinished", True), ("homelab", False)])
def test_vm_that_an_earlier_version_did_not_delete_gets_the_noted_labels_only_with_a_new_os(
    path: Path, clock: SteppingClock, tags: str, is_known: bool
) -> None:
    journal = begun_by_an_earlier_version(path, clock, labels=["zigbee=true"])
    end_recreation(journal, "vm", VmConfig({"smbios1": "uuid=u-1", "tags": tags}))

    for known in (journal, Journal(path, clock)):
        assert (find_former_node(known, "vm", machine("u-1")) is not None) is is_known


def test_snippet_that_an_earlier_version_was_writing_is_an_upload(path: Path, clock: SteppingClock) -> None:
    Journal(path, clock).begin("snippet local:snippets/a.yaml", "pve1")

    assert [one.request for one in Journal(path, clock).list_unanswered_writes()] == ["upload of local:snippets/a.yaml"]


def test_abandoned_rebuild_is_ignored(path: Path, clock: SteppingClock) -> None:
    journal = Journal(path, clock)
    record_deletion(journal, "vm", "pve1", CARRIED)
    journal.note("given-up", vm="vm", uuids=())

    assert read_vm_history(Journal(path, clock), "vm") == VmHistory()


def test_newest_rebuild_time_in_the_notes_counts(path: Path, clock: SteppingClock) -> None:
    journal = Journal(path, clock)
    lines = [noted(replaced_at=at) for at in (START + 60, START - 60)]

    assert read_vm_history(journal, "vm", described("\n\n".join(["mine", *lines]))).replaced_at == START + 60
    assert read_vm_history(journal, "vm", described("mine")).replaced_at is None


def test_line_in_the_notes_leaves_those_of_a_user_as_they_are() -> None:
    mine = "rack 2\n\nask Bob, he said: homelab: replaced it"

    text = noted(noted(f"{mine}\n", replaced_at=START), replaced_at=START + 1)

    assert text == f"{mine}\n\nhomelab: replaced 2025-10-09T08:53:21Z"
    assert noted(replaced_at=START) == "homelab: replaced 2025-10-09T08:53:20Z"


@pytest.mark.parametrize(
    ("owner", "until", "claimed_by"),
    [
        ("laptop-1", START + 60, "laptop-1 until 2025-10-09T08:54:20Z"),
        ("laptop-1", START, ""),
        ("desk-2", START + 60, ""),
    ],
    ids=["anothers", "out-of-date", "ours"],
)
def test_vm_being_created_by_another_machine_is_claimed_for_a_limited_time(
    path: Path, clock: SteppingClock, owner: str, until: float, claimed_by: str
) -> None:
    journal = Journal(path, clock, owner="desk-2")
    told = noted(noted("mine", claim=Claim("x", 1)), claim=Claim(owner, until))

    assert read_vm_history(journal, "vm", described(told)).claimed_by == claimed_by
    assert noted(told, claim=None) == "mine"
    assert read_vm_history(journal, "vm", described("homelab: being made by x until then")).claimed_by == ""


@pytest.mark.parametrize("text", ["homelab: replaced yesterday", "homelab: replaced 2025-13-09T08:53:21Z", ""])
def test_unreadable_time_is_ignored(path: Path, clock: SteppingClock, text: str) -> None:
    assert journal.read_vm_history(Journal(path, clock), "vm", described(text)).replaced_at is None


def test_creation_is_known_by_node_and_vmid(path: Path, clock: SteppingClock) -> None:
    journal = Journal(path, clock)
    first = VmCreation("pve1", 107, "local-lvm", ("local-lvm:vm-107-disk-7",))
    record_creation(journal, first)
    record_creation(journal, VmCreation("pve2", 107, "local-lvm"))

    assert find_creation(Journal(path, clock), "pve1", 107) == first
    assert find_creation(journal, "pve1", 108) is None


def test_creation_is_ignored_when_earlier_disks_may_have_been_hidden(path: Path, clock: SteppingClock) -> None:
    """Otherwise, one of those disks could be removed as a leftover."""
    journal = Journal(path, clock)
    record_creation(journal, VmCreation("pve1", 107, "local-lvm", ("local-lvm:vm-107-disk-7",)))
    record_creation(journal, VmCreation("pve1", 107, "local-lvm", None))

    assert find_creation(journal, "pve1", 107) is None


def test_creation_recorded_by_another_version_is_ignored(path: Path, clock: SteppingClock) -> None:
    Journal(path, clock).note("creating", node="pve1", vmid=107, storage="local-lvm")

    assert journal.find_creation(Journal(path, clock), "pve1", 107) is None


@pytest.mark.parametrize("carried", [None, 7, {}, {"vmid": "x"}, {"vmid": 1, "uuid": "", "macs": 3}])
def test_rebuild_recorded_by_another_version_is_ignored(path: Path, clock: SteppingClock, carried: object) -> None:
    Journal(path, clock).note("replacing", vm="vm", node="pve1", carried=carried)

    assert journal.read_vm_history(Journal(path, clock), "vm").replacing is None


# --- the k3s cluster as it was last seen -------------------------------------------------------------------------

SEEN = KnownCluster(("cd", "ab"), (KnownServer("k3s-server", "u", ("192.0.2.1", "k3s-server")),), "uid")


def test_cluster_is_remembered_from_run_to_run(tmp_path: Path) -> None:
    kept = ClusterStore(tmp_path)
    assert kept.load() is None

    kept.keep(SEEN)

    assert ClusterStore(tmp_path).load() == SEEN


def test_dry_run_remembers_nothing(tmp_path: Path) -> None:
    ClusterStore(tmp_path, is_read_only=True).keep(SEEN)

    assert list(tmp_path.iterdir()) == []


NO_MEMORIES = ["", "[]", "{}", '{"servers": [1], "authorities": ["ab"]}', '{"servers": [], "authorities": []}']


@pytest.mark.parametrize("text", NO_MEMORIES)
def test_invalid_cluster_record_is_not_treated_as_absent(tmp_path: Path, text: str) -> None:
    kept = ClusterStore(tmp_path)
    kept.path.write_text(text)

    with pytest.raises(Misunderstood, match="the file is damaged or has an unknown format") as told:
        kept.load()

    assert told.value.cure.endswith(f"try again:\n  rm {kept.path}")


def test_unreadable_cluster_record_is_reported_with_the_reason(tmp_path: Path) -> None:
    kept = ClusterStore(tmp_path)
    kept.path.mkdir()

    with pytest.raises(Misunderstood, match="Is a directory"):
        kept.load()


def test_directory_that_cannot_be_written_to_is_reported(tmp_path: Path) -> None:
    (tmp_path / "folder").symlink_to(tmp_path / "gone")
    with pytest.raises(HomelabError) as refused:
        ClusterStore(tmp_path / "folder").keep(SEEN)

    assert "XDG_STATE_HOME" in refused.value.cure


def test_both_vms_of_a_recreation_are_recognized_later_and_no_other(path: Path, clock: SteppingClock) -> None:
    def list_recreated() -> list[str]:
        return [uuid for uuid in ("old", "new", "other") if journal.was_recreated(Journal(path, clock), uuid)]

    preserved = PreservedSettings(vmid=107, uuid="old", macs={}, kept={}, tags=frozenset(), pool="", volumes=())
    record_deletion(Journal(path, clock), "k3s-vm-pve1", "pve1", preserved)
    assert list_recreated() == ["old"]

    end_recreation(Journal(path, clock), "k3s-vm-pve1", VmConfig({"smbios1": "uuid=new"}))
    assert list_recreated() == ["old", "new"]


def test_result_of_a_start_that_is_not_in_the_journal_is_ignored(path: Path, clock: SteppingClock) -> None:
    journal.record_futile_start(Journal(path, clock), "k3s-vm-pve1", "a-uuid", has_stopped=True, not_ready_since=None)
    record_unattended_start(Journal(path, clock), "k3s-vm-pve1", "a-uuid")

    assert read_vm_history(Journal(path, clock), "k3s-vm-pve1").unattended_starts == (UnattendedStart(START),)


@pytest.mark.parametrize(
    ("seen", "hours", "was_cordoned", "entry_count"),
    [
        pytest.param([False, False], 0, False, 0, id="never"),
        pytest.param([True, True], 23, True, 1, id="written-once-an-hour"),
        pytest.param([True] * 4, 23.5, True, 2, id="counts-from-the-last-entry"),
        pytest.param([True], 24, False, 1, id="a-day-ago"),
        pytest.param([True, False, False], 0, False, 2, id="lifted"),
        pytest.param([True, False, True], 0, True, 3, id="set-again"),
    ],
)
def test_cordon_counts_for_a_day_after_k3s_last_showed_it(path, clock, seen, hours, was_cordoned, entry_count):
    path.touch()
    for is_cordoned in seen:
        clock.advance(20 * 60)
        journal.record_cordon(Journal(path, clock), "one", is_cordoned=is_cordoned)
    clock.advance(hours * 3600)

    assert read_vm_history(Journal(path, clock), "vm", machine("one")).was_cordoned is was_cordoned
    assert not read_vm_history(Journal(path, clock), "vm", machine("other")).was_cordoned
    assert path.read_text().count("cordon-") == entry_count
