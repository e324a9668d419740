"""Tracing the names of old OS disks through migrations, and comparing volumes with the notes."""

import pytest

from homelab.model import GIB, PreviousOs, VmConfig, VolumeRow
from homelab.planning.os_disks.disk_identity import (
    Match,
    Migration,
    MigrationHistory,
    VolumeEvidence,
    follow_migrations,
    judge,
)
from homelab.state import vm_notes

NOTES_OF_1_8 = """
homelab: old system disk s:a (16G), replaced 1970-01-01T00:01:40Z
homelab: old system disk s:b (16G), replaced 1970-01-01T00:05:00Z
homelab: files that did not come along are on s:a
"""
"""The disks were replaced at the times 100 and 300."""


def migration(at: int, **names: str) -> Migration:
    return Migration(at, at + 10, {f"s:{old}": f"s:{new}" for old, new in names.items()})


@pytest.mark.parametrize(
    ("migrations", "options", "expected"),
    [
        pytest.param([migration(400, a="b", b="a")], {}, ["s:b", "s:a"], id="swapped"),
        pytest.param([migration(400, a="c", b="a"), migration(500, c="b", a="d")], {}, ["s:b", "s:d"], id="and back"),
        pytest.param([migration(150, a="b"), migration(200, b="c")], {}, ["s:c", "s:b"], id="between the rebuilds"),
        pytest.param([migration(400, x="a", b="b")], {}, ["none", "s:b"], id="name of a deleted disk"),
        pytest.param([migration(400, a="c", b="a")], {"known_since": 200}, ["none", "s:a"], id="gap in the history"),
        pytest.param([migration(400, a="c", b="d")], {"clock_offset_s": 200}, ["s:c", "s:b"], id="clocks differ"),
    ],
)
def test_each_migration_renames_a_disk_once(migrations, options, expected):
    notes = NOTES_OF_1_8
    for _ in range(2):
        stored = vm_notes.read(VmConfig({"description": notes}))
        record = follow_migrations(stored, MigrationHistory(tuple(migrations), **options))
        notes = vm_notes.render_notes(record)

        assert [old.volume for old in record.replaced_systems] == expected
        assert record.disks_with_unsaved_files == {expected[0]}


@pytest.mark.parametrize(
    ("volume", "changed_at", "evidence", "expected"),
    [
        ("lvm:a", [50], {}, Match.PROVEN),
        ("lvm:a", [50, 60], {"is_traced": False}, Match.PROVEN),
        ("lvm:a", [200], {}, Match.OTHER),
        ("lvm:a", [200], {"was_copied": True, "named_at": 210}, Match.LIKELY),
        ("lvm:a", [200], {"is_traced": False}, Match.UNCERTAIN),
        ("lvm:a", [200, 200], {"is_traced": False}, Match.AMBIGUOUS),
        ("lvm:a", [200, 200], {"is_traced": False, "was_copied": True, "named_at": 210}, Match.LIKELY),
        ("lvm:a", [300, 300], {"is_traced": False, "was_copied": True, "named_at": 210}, Match.AMBIGUOUS),
        ("lvm:a", [], {}, Match.MISSING),
        ("lvm:a", [], {"unused": None}, Match.UNCERTAIN),
        ("dir:1/a", [9_000], {}, Match.UNCERTAIN),
        ("dir:1/a", [200, 9_000], {"is_traced": False}, Match.PROVEN),
        ("dir:1/a", [200, 200], {"is_traced": False}, Match.AMBIGUOUS),
        ("zfs:a", [None], {}, Match.LIKELY),
        ("zfs:a", [None], {"has_same_bytes": False}, Match.UNCERTAIN),
        ("zfs:a", [None, None], {"is_traced": False}, Match.AMBIGUOUS),
        ("zfs:a", [None, None], {"is_traced": False, "has_same_bytes": True}, Match.PROVEN),
    ],
)
def test_volume_is_judged_by_its_age_and_by_the_other_disks_of_its_size(volume, changed_at, evidence, expected):
    rows = [VolumeRow(volume + "x" * index, "images", GIB, 1, changed_at=at) for index, at in enumerate(changed_at)]

    found = VolumeEvidence(rows, is_traced=True, named_at=100)._replace(**evidence)

    assert judge(PreviousOs(volume, "1G", 100), found) is expected
