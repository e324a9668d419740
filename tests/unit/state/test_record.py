"""The record in a VM's notes: its lines are those that released versions read, and it changes nothing else."""

from __future__ import annotations

from typing import Any

import pytest

from homelab.model import Claim, DataDisk, KnownImage, PreviousOs, RebuildDue, RecordedHostKey, VmConfig, VmRecord
from homelab.model.vm_record import HourlyJob, RedundantDisk, ShrunkMemory
from homelab.state import vm_notes
from unit.recorded import noted, record_in

AT, WHEN = 1_760_000_000.0, "2025-10-09T08:53:20Z"
SUM = "0123456789ab"
LINES = [
    ("replaced_at", AT, f"replaced {WHEN}"),
    ("claim", Claim("desk-2", AT), f"being made by desk-2 until {WHEN}"),
    ("cluster_ca_hash", SUM, f"member of k3s cluster {SUM}"),
    ("forgotten_cluster", SUM, f"forgot k3s cluster {SUM}"),
    ("image", KnownImage(SUM, AT), f"image {SUM} of {WHEN}"),
    ("image", KnownImage(SUM, AT, "a.img"), f"image {SUM} of {WHEN}\n\nhomelab: image {SUM} is named a.img"),
    ("refused_image", SUM, f"not renewed with image {SUM}"),
    ("updated_at", AT, f"packages updated {WHEN}"),
    ("crashed_in_backup_at", AT, f"went down during a backup {WHEN}"),
    ("backups_lost_at", AT, f"had no backup left {WHEN}"),
    ("shrunk_memory", ShrunkMemory(8192, 4096), "memory reduced from 8192 to 4096 MiB by a recovery"),
    ("noted_key", RecordedHostKey("u on a:b", "ssh-ed25519 AAAA"), "SSH host key of u on a:b: ssh-ed25519 AAAA"),
    ("is_key_unseen", True, "SSH host key not seen yet"),
    ("data_disk", DataDisk("a:b", AT, "g"), f"data disk a:b, in use since {WHEN}, generation g"),
    ("is_data_disk_new", True, "data disk not used yet"),
    ("is_disk_by_uuid", True, "data disk mounted by UUID"),
    ("host_paths", frozenset({"/srv", "/data"}), "data disk also has /data /srv"),
    ("host_paths", frozenset({"/my app", "/é%20"}), "data disk also has, percent-encoded: /%C3%A9%2520 /my%20app"),
    ("hourly_job", HourlyJob(1, "a:b"), "hourly job 1 installed on a:b"),
    (
        "redundant_disks",
        frozenset({RedundantDisk("a:b", int(AT), 0, 1)}),
        f"nothing exists only on a:b, replaced {WHEN}",
    ),
    (
        "redundant_disks",
        frozenset({RedundantDisk("a:b", int(AT), 4096, 2)}),
        f"nothing exists only on a:b, replaced {WHEN} with 4096 bytes, scan version 2",
    ),
    ("revoked_keys", frozenset({"b/c=", "a+"}), "revoked SSH keys a+ b/c="),
    ("due", RebuildDue(AT, ""), f"due for a new system since {WHEN}, generation none"),
    ("disks_with_unsaved_files", frozenset({"a:c", "a:b"}), "files that did not come along are on a:b a:c"),
    (
        "replaced_systems",
        (PreviousOs("a:b", "32G", AT, KnownImage(SUM)),),
        f"old system disk a:b (32G), replaced {WHEN}\n\nhomelab: image {SUM} is on a:b",
    ),
]
OTHERS = "rack 2\n\nhomelab: a line of a later version\nask Bob"


@pytest.mark.parametrize(("field", "value", "words"), LINES, ids=[line[0] for line in LINES])
def test_field_takes_one_line_and_preserves_other_notes(field: str, value: Any, words: str) -> None:
    text, empty = noted(OTHERS, **{field: value}), record_in(OTHERS)

    assert text == f"{OTHERS}\n\nhomelab: {words}"
    assert record_in(text)._replace(config=empty.config) == empty._replace(**{field: value})
    assert noted(text, **{field: getattr(empty, field)}) == OTHERS


def test_only_what_has_changed_is_written() -> None:
    text = f"homelab: replaced {WHEN}\nmine\n\nhomelab: packages updated yesterday\n"
    record = vm_notes.read(VmConfig({"description": text, "tags": "mine;homelab"}))

    assert vm_notes.changed_settings(record) == {}
    assert vm_notes.changed_settings(record._replace(tags=record.tags | {"new"})) == {"tags": "homelab;mine;new"}
    assert vm_notes.changed_settings(record._replace(cluster_ca_hash=SUM)) == {
        "description": f"{text}\nhomelab: member of k3s cluster {SUM}"
    }


@pytest.mark.parametrize(("field", "value", "words"), LINES, ids=[line[0] for line in LINES])
def test_notes_with_windows_line_endings_are_read_and_updated(field: str, value: Any, words: str) -> None:
    text = f"homelab: {words}\n\n{OTHERS}".replace("\n", "\r\n")

    assert getattr(record_in(text), field) == value
    assert vm_notes.changed_settings(record_in(text)) == {}
    assert noted(text, **{field: getattr(record_in(""), field)}) == OTHERS


def test_facts_about_the_os_do_not_pass_to_a_new_disk_that_gets_its_name_from_before_a_restore() -> None:
    key, uuid = "ssh-ed25519 AAAA", "0b0e5c1e-7a53-4a4e-9d0c-2f6f0a1b3c4d"
    notes = noted(
        noted_key=RecordedHostKey(f"{uuid} on a:disk-2", key),
        hourly_job=HourlyJob(6, "a:disk-2"),
        revoked_keys=frozenset({"id"}),
        revoked_on="a:disk-2",
        replaced_systems=(PreviousOs("a:disk-0", "8G", AT),),
    )

    def read(text: str, os_disk: str) -> VmRecord:
        values = {"description": text, "smbios1": f"uuid={uuid}", "boot": "order=scsi0", "scsi0": os_disk}
        return vm_notes.read(VmConfig(values))

    stored = vm_notes.render_notes(read(notes, "a:disk-0").without_former_disk_names())

    new_os = read(stored, "a:disk-2")
    assert (new_os.host_key, new_os.has_hourly_job, new_os.revoked_on) == ("", False, "")
    assert read(stored, "a:disk-0").host_key == key
    assert vm_notes.render_notes(read(notes, "a:disk-2").without_former_disk_names()) == notes
