"""Which old OS disks may be deleted, according to the VM's configuration."""

import pytest

from homelab.model import MIB, DataDisk, PreviousOs, VmConfig, VolumeRow
from homelab.model.vm_record import RedundantDisk
from homelab.planning.os_disks.disk_identity import is_disk_of
from homelab.planning.os_disks.disk_retention import find_expired_systems
from homelab.planning.specification.vm_spec import DESCRIPTION
from homelab.state.vm_notes import format_time, render_notes
from unit.recorded import noted, record_in

DAY_S = 86_400
NOW = 1_800_000_000.0
OLD, DATA = "local-lvm:vm-100-disk-0", "local-lvm:vm-100-disk-1"


def notes(
    *,
    replaced_days_ago: float = 31,
    data_since_days_ago: float = 90,
    made_by: str = DESCRIPTION,
    scanned_days_ago: float | None = None,
) -> str:
    scanned_days_ago = replaced_days_ago if scanned_days_ago is None else scanned_days_ago
    old = f"{made_by}\n\nhomelab: old system disk {OLD} (16G), replaced {format_time(NOW - replaced_days_ago * DAY_S)}"
    redundant = frozenset({RedundantDisk(OLD, int(NOW - scanned_days_ago * DAY_S))} if scanned_days_ago else ())
    return noted(old, data_disk=DataDisk(DATA, NOW - data_since_days_ago * DAY_S, "one"), redundant_disks=redundant)


def found(text: str, keep_days: int | None = 30, **settings: str) -> list[str]:
    """Return the volumes to delete."""
    values = {
        "scsi0": "local-lvm:vm-100-disk-2,size=16G",
        "scsi20": f"{DATA},serial=homelab-data,size=16G",
        "unused0": OLD,
        "vmgenid": "one",
        "meta": f"creation-qemu=10.0.2,ctime={round(NOW - 90 * DAY_S)}",
        "description": text,
    }
    given = {key: value for key, value in (values | settings).items() if value}
    return [old.volume for old in find_expired_systems(VmConfig(given), NOW, keep_days)]


def test_old_disk_is_deleted_when_it_expires() -> None:
    assert found(notes()) == [OLD]
    assert found(notes(), protection="0") == [OLD]


@pytest.mark.parametrize(
    ("text", "keep_days", "settings"),
    [
        pytest.param(notes(replaced_days_ago=29), 30, {}, id="too-new"),
        pytest.param(notes(scanned_days_ago=0), 30, {}, id="never-scanned"),
        pytest.param(notes().replace(", scan version 3", ""), 30, {}, id="scanned-by-1.8.1"),
        pytest.param(notes().replace("scan version 3", "scan version 2"), 30, {}, id="scanned-by-1.26"),
        pytest.param(notes(scanned_days_ago=40), 30, {}, id="ran-again-after-the-scan"),
        pytest.param(noted(notes(), disks_with_unsaved_files=frozenset({OLD})), 30, {}, id="has-data-of-pods"),
        pytest.param(notes(), 32, {}, id="kept-longer"),
        pytest.param(notes(), None, {}, id="kept-forever"),
        pytest.param(notes(data_since_days_ago=32), 30, {}, id="vm-that-once-had-one-disk"),
        pytest.param(notes(), 30, {"meta": ""}, id="vm-of-unknown-age"),
        pytest.param(notes(made_by="mine"), 30, {}, id="vm-of-somebody-else"),
        pytest.param(notes(), 30, {"scsi20": ""}, id="data-disk-away"),
        pytest.param(notes(), 30, {"unused0": ""}, id="gone"),
        pytest.param(notes(), 30, {"unused0": "", "scsi5": f"{OLD},size=16G"}, id="in-use"),
        pytest.param(notes(), 30, {"protection": "1"}, id="protected"),
        pytest.param(notes(), 30, {"parent": "before"}, id="has-a-snapshot"),
        pytest.param(notes(), 30, {"vmgenid": "two"}, id="restored-from-a-backup"),
        pytest.param("", 30, {}, id="not-in-the-notes"),
    ],
)
def test_old_disk_is_kept_unless_it_is_safe_to_expire(
    text: str, keep_days: int | None, settings: dict[str, str]
) -> None:
    assert found(text, keep_days, **settings) == []


def test_next_disk_of_that_name_is_not_an_old_os() -> None:
    left = render_notes(record_in(notes()).without_old_disks({OLD}))

    assert OLD not in left
    assert [old.volume for old in record_in(left).old_os_disks] == ["none"]
    assert found(left) == []


@pytest.mark.parametrize(
    ("volume", "noted_size", "size_mib", "changed_at", "is_it"),
    [
        pytest.param(OLD, "16G", 16_384, 900, True, id="same"),
        pytest.param(OLD, "17M", 20, 900, True, id="rounded-up-to-extents"),
        pytest.param(OLD, "16M", 20, 900, False, id="one-extent-larger"),
        pytest.param(OLD, "21M", 20, 900, False, id="smaller"),
        pytest.param(OLD, "?", 20, 900, False, id="size-unknown"),
        pytest.param(OLD, "20M", 20, 1_001, False, id="made-later"),
        pytest.param(OLD, "20M", 20, None, False, id="age-unknown"),
        pytest.param("local:100/vm-100-disk-0.raw", "20M", 20, 1_001, True, id="file-written-during-the-shutdown"),
        pytest.param("local:100/vm-100-disk-0.raw", "17M", 20, 900, False, id="files-are-not-rounded"),
    ],
)
def test_volume_is_the_old_disk_by_size_and_age(volume, noted_size, size_mib, changed_at, is_it) -> None:
    row = VolumeRow(volume, "images", size_mib * MIB, 100, changed_at=changed_at)

    assert is_disk_of(PreviousOs(volume, noted_size, 1_000), row) == is_it
    assert not is_disk_of(PreviousOs(DATA, noted_size, 1_000), row)
