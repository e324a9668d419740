"""A rebuild records enough in a VM's notes to resume, to roll back, and to find the old disk years later."""

from __future__ import annotations

import pytest

from homelab.model import DataDisk, KnownImage, PreviousOs, Rebuild, VmConfig
from homelab.state import vm_notes
from unit.recorded import noted, record_in

OLD = "local-zfs:vm-107-disk-0"
NEW = "local-zfs:vm-107-disk-1"
BEGUN = Rebuild(
    started_at=1_798_000_000.0,
    slot="scsi0",
    old_slot_value=f"{OLD},discard=on,size=32G",
    was_running=True,
    boot_id="3f5c",
    settings={"cores": "2", "nameserver": None},
    image=KnownImage("0123456789ab", 1_797_000_000.0),
)


def config(description: str, *, volume: str = NEW, **values: str) -> VmConfig:
    smbios = "uuid=11111111-2222-4333-8444-555555555555"
    return VmConfig(
        {"description": description, "scsi0": f"{volume},size=32G", "boot": "order=scsi0", "smbios1": smbios, **values}
    )


def finished(config: VmConfig) -> str:
    return vm_notes.render_notes(vm_notes.read(config).finished())


def test_rebuild_record_round_trips_beside_user_notes() -> None:
    text = noted("rack 2\n\nhomelab: replaced 2026-01-01T00:00:00Z", unfinished_rebuild=BEGUN)

    assert record_in(text).unfinished_rebuild == BEGUN
    assert noted(text, unfinished_rebuild=None) == "rack 2\n\nhomelab: replaced 2026-01-01T00:00:00Z"


def test_names_of_the_images_follow_them_through_a_rebuild() -> None:
    old, new = KnownImage("a" * 12, name="noble.img"), KnownImage("b" * 64, name="resolute.img")
    text = noted("", image=old, unfinished_rebuild=BEGUN._replace(image=new))

    record = record_in(finished(config(text)))

    assert (record.image, record.replaced_systems[0].image) == (new._replace(sha256="b" * 12), old)


def test_rebuild_that_is_rolled_back_leaves_no_name_behind() -> None:
    before = noted("", image=BEGUN.image)
    begun = noted(before, unfinished_rebuild=BEGUN._replace(image=KnownImage("0123456789ab", name="noble.img")))

    assert noted(begun, unfinished_rebuild=None) == before


def test_name_does_not_pass_to_an_image_that_an_earlier_version_has_installed_since() -> None:
    text = "homelab: image aaaaaaaaaaaa is named noble.img\n\nhomelab: image bbbbbbbbbbbb"

    assert record_in(text).image == KnownImage("b" * 12)


@pytest.mark.parametrize("line", ["{}", '{"at": "soon"}', '{"at": null, "drive": 1}', "{broken}", "[]"])
def test_edited_line_is_not_read_as_a_rebuild(line: str) -> None:
    assert record_in(f"homelab: rebuilding {line}").unfinished_rebuild is None


SINCE_1 = DataDisk("local-zfs:vm-107-disk-2", 1_797_000_000.0, "1")


@pytest.mark.parametrize(
    ("rebuild", "data", "now", "is_over"),
    [
        (BEGUN._replace(generation="1"), None, "1", False),
        (BEGUN._replace(generation="1"), None, "2", True),
        (BEGUN._replace(generation="1"), SINCE_1, "", False),
        (BEGUN._replace(generation="2"), SINCE_1, "2", False),  # restored before it began
        (BEGUN._replace(boot_id=""), SINCE_1, "2", True),  # begun by an earlier version, as are all below
        (BEGUN._replace(boot_id=""), SINCE_1, "1", False),
        (BEGUN, SINCE_1, "2", False),
        (BEGUN._replace(boot_id=""), None, "2", False),
    ],
)
def test_rebuild_is_over_once_the_vm_has_come_back_from_a_backup(
    rebuild: Rebuild, data: DataDisk | None, now: str, *, is_over: bool
) -> None:
    text = noted(data_disk=data, unfinished_rebuild=rebuild)

    assert vm_notes.read(config(text, vmgenid=now)).is_rebuild_stale is is_over


def test_finished_vm_names_its_old_disk_and_the_image_of_its_new_os() -> None:
    text = finished(config(noted("rack 2", unfinished_rebuild=BEGUN)))

    assert record_in(text).old_os_disks == (PreviousOs(OLD, "32G", BEGUN.started_at),)
    assert record_in(text).image == BEGUN.image
    assert text.startswith("rack 2\n\nhomelab: old system disk local-zfs:vm-107-disk-0 (32G), replaced 2026-12-23T")
    assert record_in(text).unfinished_rebuild is None


def test_disk_that_is_lost_is_not_an_old_os_though_the_new_one_has_its_name() -> None:
    begun = BEGUN._replace(is_old_disk_lost=True)
    assert record_in(noted(unfinished_rebuild=begun)).unfinished_rebuild == begun

    after = config(finished(config(noted("", unfinished_rebuild=begun), volume=OLD)), volume=OLD, unused0=OLD)

    assert vm_notes.read(after).os_disk_for_undo is None
    assert vm_notes.read(after).os_id != after.uuid


def test_restored_os_is_no_longer_listed_as_old() -> None:
    first = finished(config(noted("", unfinished_rebuild=BEGUN)))
    undone = BEGUN._replace(
        started_at=BEGUN.started_at + 60, old_slot_value=f"{NEW},size=32G", installs_new_os=False, image=None
    )

    text = finished(config(noted(first, unfinished_rebuild=undone), volume=OLD))

    assert [old.volume for old in record_in(text).old_os_disks] == [NEW]


def test_only_a_disk_that_is_still_in_the_vm_can_come_back() -> None:
    text = finished(config(noted("", unfinished_rebuild=BEGUN)))

    assert vm_notes.read(config(text)).os_disk_for_undo is None
    assert vm_notes.read(config(text, unused3=OLD)).os_disk_for_undo == PreviousOs(OLD, "32G", BEGUN.started_at)


def test_empty_disk_that_held_the_place_of_the_os_cannot_come_back() -> None:
    text = finished(config(noted("", unfinished_rebuild=BEGUN._replace(old_slot_value=f"{OLD},size=1G"))))

    record = vm_notes.read(config(text, unused3=OLD))

    assert ([old.volume for old in record.old_os_disks], record.os_disk_for_undo) == ([OLD], None)


def test_each_os_of_a_vm_has_its_own_name_from_its_first_boot_on() -> None:
    before, during = config("rack 2", volume=OLD), config(noted("rack 2", unfinished_rebuild=BEGUN))
    after = config(finished(during))
    rolled_back = config(finished(during), volume=OLD)

    assert vm_notes.read(before).os_id == before.uuid
    assert vm_notes.read(during).os_id == vm_notes.read(after).os_id != before.uuid
    assert vm_notes.read(rolled_back).os_id == vm_notes.read(before).disk_id != vm_notes.read(after).os_id


def test_rebuild_record_without_a_valid_time_is_ignored() -> None:
    text = noted(unfinished_rebuild=BEGUN)

    assert record_in(text.replace(vm_notes.format_time(BEGUN.started_at), "yesterday")).unfinished_rebuild is None
