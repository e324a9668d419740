"""Stored and printed formats do not depend on Python names.

Each OLD_ document was written by homelab 1.4.2 from the matching sample value. Never edit one to make a test pass.
"""

from __future__ import annotations

import ast
import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from homelab.assessment.status import kept_disks, latest_releases, rows, snapshot
from homelab.cli.commands import trust
from homelab.cli.commands.doctor import screen as doctor
from homelab.context import Context
from homelab.errors import Failed, Problem, TaskFailed
from homelab.k3s_manager.backup.manifest import (
    Manifest,
    SavedNode,
    SavedVm,
    VolumeRecord,
    manifest_from_json,
    manifest_to_json,
)
from homelab.model import (
    Action,
    Finding,
    FormerNode,
    K3sFacts,
    KnownImage,
    Outcome,
    Plan,
    PreservedSettings,
    Rebuild,
    Status,
    Verdict,
    VmConfig,
    VmCreation,
    VmSize,
)
from homelab.model.settings import Role, Secret
from homelab.operations.backup import workflow as backup
from homelab.report import Report
from homelab.report.json_output import outcome_to_json, size_to_json
from homelab.state import journal, vm_notes
from homelab.state.schedule import notified
from unit.builders import k3s_cluster, k3s_node, node_config
from unit.contexts import context

pytestmark = pytest.mark.slow

SOURCE = Path(__file__).parents[3] / "src" / "homelab"
NOW = 1_800_000_000.0
PROBLEM = Problem("no VM", "storage is full", "free some space")
IMAGE = KnownImage("ab12cd34ef56", NOW - 86_400)
REBUILD = Rebuild(
    NOW,
    "scsi0",
    "local:vm-100-disk-0,size=32G",
    True,
    False,
    "boot-1",
    {"cores": "2", "agent": None},
    IMAGE,
    True,
    "gen-1",
    "ssh-ed25519 AAAA",
    True,
    False,
)
CARRIED = PreservedSettings(
    100,
    "uuid-1",
    {"net0": "BC:24:11:00:00:01"},
    {"onboot": "1"},
    frozenset({"b", "a"}),
    "pool-1",
    ("local:vm-100-disk-0",),
    True,
)
CREATION = VmCreation("pve1", 100, "local", ("local:vm-100-disk-1",))
FORMER_NODE = FormerNode("k3s-server", ("zone=a",), ("gpu=1:NoSchedule",))
RECEIVER = Secret("https://ntfy.example/topic")
RECEIVER_STATE = notified.NotificationState("failed", NOW, "recovered", True, NOW + 1)
MANIFEST = Manifest(
    int(NOW),
    "vm1",
    "v1.33.5+k3s1",
    "3.5.21",
    ("ca-1",),
    "uid-1",
    (
        SavedNode("vm1", True, ("192.0.2.1",), "uuid-1", SavedVm(1, "pve1", 100, {"cores": "2"}, "pool-1")),
        SavedNode("pi", False, (), "uuid-2"),
    ),
    (VolumeRecord("pv-1", "default/data", "local", "vm1", "/srv/data", "2Gi", 4096, True),),
)
PUBLISHED = latest_releases.LatestReleases({"v1.33": "v1.33.5+k3s1"}, IMAGE)
OUTCOME = Outcome("pve1", Status.FAILED, *PROBLEM)
SIZE = VmSize(2, 4096, 1 << 35)
TRUST_ROW = trust.TrustRow("pve1:22", "SHA256:abc", "trusted", True)
CLOCK: Any = SimpleNamespace(now=lambda: NOW)


def write_journal(path: Path) -> None:
    log = journal.Journal(path, CLOCK)
    journal.record_deletion(log, "vm1", "pve1", CARRIED)
    journal.record_creation(log, CREATION)
    journal.record_leaving_node(log, "uuid-1", FORMER_NODE)
    with suppress(TaskFailed), log.write("start", "pve1", 100):
        raise TaskFailed("start")


def status_of(disk: kept_disks.KeptDisk) -> snapshot.StatusSnapshot:
    row = rows.StatusRow(
        "pve1",
        "stopped",
        "start it",
        False,
        (PROBLEM,),
        Verdict.STOPPED,
        Action.START,
        "vm1",
        100,
        "192.0.2.1",
        2,
        4096,
        Role.SERVER,
        "v1.33.5+k3s1",
        True,
        NOW - 1,
        NOW - 2,
        NOW - 3,
        (disk,),
    )
    return snapshot.StatusSnapshot((row,), K3sFacts(is_wanted=True, problem=PROBLEM), (Problem("a warning"),), NOW)


def end_of_scheduled_run(path: Path) -> Context:
    """Return the context of a scheduled run that has found a working cluster."""
    report = Report(is_cron=True)
    report.result.add_plan(Plan((), k3s_cluster(k3s_node("vm1"))))
    return replace(context(Mock(), report=report), journal=journal.Journal(path, CLOCK), clock=CLOCK)


OLD_NOTES = (
    'homelab: rebuilding {"at": "2027-01-15T08:00:00Z", "drive": "scsi0", "disk": '
    '"local:vm-100-disk-0,size=32G", "was_running": true, "is_new": false, "boot_id": "boot-1", "settings": '
    '{"cores": "2", "agent": null}, "image": ["ab12cd34ef56", 1799913600.0], "is_lost": true, "generation": '
    '"gen-1", "host_key": "ssh-ed25519 AAAA", "copies_data": true, "copies_folders": false}'
)
OLD_JOURNAL: Any = [
    {
        "at": 1800000000.0,
        "event": "replacing",
        "vm": "vm1",
        "node": "pve1",
        "carried": {
            "vmid": 100,
            "uuid": "uuid-1",
            "macs": {"net0": "BC:24:11:00:00:01"},
            "kept": {"onboot": "1"},
            "tags": ["a", "b"],
            "pool": "pool-1",
            "volumes": ["local:vm-100-disk-0"],
            "is_unfinished": True,
            "role": "",
        },
    },
    {
        "at": 1800000000.0,
        "event": "creating",
        "node": "pve1",
        "vmid": 100,
        "storage": "local",
        "found": ["local:vm-100-disk-1"],
    },
    {
        "at": 1800000000.0,
        "event": "left-k3s",
        "uuid": "uuid-1",
        "role": "k3s-server",
        "labels": ["zone=a"],
        "taints": ["gpu=1:NoSchedule"],
    },
    {"at": 1800000000.0, "event": "intended", "number": 1, "what": "start", "node": "pve1", "vmid": 100},
    {"at": 1800000000.0, "event": "ended", "number": 1, "how": "TaskFailed"},
]
OLD_BACKUP_FAILURE: Any = {
    "at": 1800000000.0,
    "event": "backup-failed",
    "what": "no VM",
    "why": "storage is full",
    "cure": "free some space",
}
OLD_RECEIVER_FILE = "0c46fb23dd7ac442.json"
OLD_RECEIVER_STATE: Any = {
    "last": "failed",
    "told_at": 1800000000.0,
    "unsent": "recovered",
    "is_in_trouble": True,
    "warned_at": 1800000001.0,
}
OLD_MANIFEST: Any = {
    "made_at": 1800000000,
    "taken_on": "vm1",
    "k3s_release": "v1.33.5+k3s1",
    "etcd_version": "3.5.21",
    "authorities": ["ca-1"],
    "cluster_uid": "uid-1",
    "members": [
        {
            "name": "vm1",
            "is_server": True,
            "addresses": ["192.0.2.1"],
            "system_uuid": "uuid-1",
            "vm": {"number": 1, "node": "pve1", "vmid": 100, "values": {"cores": "2"}, "pool": "pool-1"},
        },
        {"name": "pi", "is_server": False, "addresses": [], "system_uuid": "uuid-2", "vm": None},
    ],
    "volumes": [
        {
            "name": "pv-1",
            "claim": "default/data",
            "kind": "local",
            "node": "vm1",
            "path": "/srv/data",
            "size": "2Gi",
            "used_bytes": 4096,
            "may_move": True,
        }
    ],
}
OLD_PUBLISHED: Any = {
    "until": 1800086400.0,
    "releases": {"v1.33": "v1.33.5+k3s1"},
    "image": ["ab12cd34ef56", 1799913600.0],
}
OLD_STATUS: Any = {
    "exit_code": 1,
    "time": "2027-01-15T08:00:00Z",
    "nodes": [
        {
            "node": "pve1",
            "state": "stopped",
            "next_run": "start it",
            "is_as_wanted": False,
            "problems": [{"what": "no VM", "why": "storage is full", "cure": "free some space"}],
            "verdict": "stopped",
            "action": "start",
            "vm": "vm1",
            "vmid": 100,
            "address": "192.0.2.1",
            "cores": 2,
            "memory_mib": 4096,
            "role": "server",
            "k3s_version": "v1.33.5+k3s1",
            "is_ready": True,
            "not_ready_since": "2027-01-15T07:59:59Z",
            "image_published_at": "2027-01-15T07:59:58Z",
            "vm_created_at": "2027-01-15T07:59:57Z",
            "old_systems": [
                {
                    "node": "pve1",
                    "drive": "unused0",
                    "volume": "local:vm-100-disk-0",
                    "size": "32G",
                    "replaced_at": "2027-01-15T07:59:56Z",
                    "is_next": True,
                    "digest": "digest-1",
                }
            ],
            "backup": None,
        }
    ],
    "k3s": {"is_wanted": True, "problem": {"what": "no VM", "why": "storage is full", "cure": "free some space"}},
    "backup": None,
    "warnings": ["a warning"],
    "newer": {"k3s": [], "images": []},
}
OLD_OUTCOME: Any = {
    "node": "pve1",
    "status": "failed",
    "what": "no VM",
    "why": "storage is full",
    "cure": "free some space",
}
OLD_SIZE: Any = {"cores": 2, "memory_mib": 4096, "disk_bytes": 34359738368}
OLD_TRUST_ROW: Any = {"where": "pve1:22", "fingerprint": "SHA256:abc", "standing": "trusted", "is_trusted": True}
OLD_DOCTOR: Any = {
    "exit_code": 1,
    "nodes": ["pve1"],
    "findings": [
        {"nodes": ["pve1"], "severity": "error", "what": "no VM", "why": "storage is full", "cure": "free some space"}
    ],
}


def entries_in(path: Path) -> list[object]:
    return [json.loads(line) for line in path.read_text().splitlines() if line]


def test_rebuild_in_vm_notes_is_read_and_written_with_one_more_key() -> None:
    assert vm_notes.read(VmConfig({"description": OLD_NOTES})).unfinished_rebuild == REBUILD
    written = vm_notes.render_notes(vm_notes.read(VmConfig({}))._replace(unfinished_rebuild=REBUILD))
    assert written == OLD_NOTES.removesuffix("}") + ', "setup_script": ""}'


def test_journal_is_written_as_before(tmp_path: Path) -> None:
    write_journal(tmp_path / "journal")
    assert entries_in(tmp_path / "journal") == OLD_JOURNAL


def test_old_journal_is_read(tmp_path: Path) -> None:
    (tmp_path / "journal").write_text("\n".join(map(json.dumps, OLD_JOURNAL)))
    log = journal.Journal(tmp_path / "journal", CLOCK)
    assert journal.read_vm_history(log, "vm1").replacing == CARRIED
    assert journal.find_creation(log, "pve1", 100) == CREATION
    assert journal.find_former_node(log, "vm1", VmConfig({"smbios1": "uuid=uuid-1"})) == FORMER_NODE
    assert log.list_unanswered_writes() == ()


def test_failed_backup_is_recorded_and_read_as_before(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    make = Mock(side_effect=Failed(*PROBLEM))
    monkeypatch.setattr(backup, "create_backup", make)
    monkeypatch.setattr(Context, "give_way", Mock())
    for name in ("K3sManager", "ClusterStore", "retention"):
        monkeypatch.setattr(backup, name, Mock())
    for _ in range(2):
        run = end_of_scheduled_run(tmp_path / "journal")
        backup.create_backup_if_due(run)
        (failure,) = run.result.outcomes
        assert (failure.status, failure.why) == (Status.FAILED, str(PROBLEM))
        assert failure.cure.startswith(PROBLEM.cure)
    assert make.call_count == 1
    assert entries_in(tmp_path / "journal") == [OLD_BACKUP_FAILURE]


def test_notification_state_is_written_and_read_as_before(tmp_path: Path) -> None:
    notified.write(tmp_path, RECEIVER, RECEIVER_STATE)
    assert json.loads((tmp_path / OLD_RECEIVER_FILE).read_text()) == OLD_RECEIVER_STATE
    assert notified.read(tmp_path, RECEIVER) == RECEIVER_STATE


def test_backup_manifest_is_written_and_read_as_before() -> None:
    assert json.dumps(manifest_to_json(MANIFEST)) == json.dumps(OLD_MANIFEST)
    assert manifest_from_json(OLD_MANIFEST) == MANIFEST


def test_cache_of_latest_releases_is_written_and_read_as_before() -> None:
    assert latest_releases.to_json(PUBLISHED, NOW + 86_400) == OLD_PUBLISHED
    assert latest_releases.from_json(OLD_PUBLISHED) == (PUBLISHED, NOW + 86_400)


def test_status_prints_the_same_json_with_more_keys() -> None:
    disk = kept_disks.KeptDisk("pve1", "unused0", "local:vm-100-disk-0", "32G", NOW - 4, True, "digest-1", False)
    printed: Any = snapshot.to_json(status_of(disk))
    assert printed.pop("critical_nodes") == []
    assert printed.pop("backup_advice") is None
    assert printed["newer"].pop("setup_scripts") == []
    assert printed["newer"].pop("os_releases") == []
    assert printed["nodes"][0].pop("changes") == []
    assert printed["nodes"][0].pop("os_installed_at") is None
    assert printed.pop("virtual_ip") is printed.pop("last_repair") is None
    assert printed.pop("self_repair").keys() == {"state", "what", "last_run_at"}
    assert printed["nodes"][0]["old_systems"][0].pop("is_redundant") is False
    assert printed.pop("unfinished") == printed.pop("health") == []
    assert (printed.pop("is_healthy"), printed.pop("causes")) == (True, [])
    assert json.dumps(printed) == json.dumps(OLD_STATUS)


def test_run_prints_outcomes_and_sizes_as_before() -> None:
    assert outcome_to_json(OUTCOME) == OLD_OUTCOME
    assert size_to_json(SIZE) == OLD_SIZE


def test_trust_prints_rows_as_before() -> None:
    assert TRUST_ROW.to_json() == OLD_TRUST_ROW


def test_doctor_prints_findings_as_before(capsys: pytest.CaptureFixture[str]) -> None:
    doctor.print_result(Report(is_json=True), [node_config(1)], [Finding("pve1", PROBLEM)])
    printed = json.loads(capsys.readouterr().out)
    assert printed.pop("vms") == printed["findings"][0].pop("vms") == ["k3s-vm-pve1"]
    assert printed.pop("changes") == {}
    assert printed.pop("unfinished") == printed.pop("warnings") == printed.pop("health") == []
    assert (printed.pop("is_healthy"), printed.pop("causes")) == (None, [])
    assert printed == OLD_DOCTOR


def test_no_module_turns_field_names_into_keys() -> None:
    attributes = {"_asdict", "_fields", "_field_defaults", "asdict"}
    functions = {"asdict", "vars", "get_type_hints"}
    uses = [
        f"{path.relative_to(SOURCE)}:{node.lineno}"
        for path in SOURCE.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if (isinstance(node, ast.Attribute) and node.attr in attributes)
        or (isinstance(node, ast.Name) and node.id in functions)
    ]
    assert (SOURCE / "main.py").is_file()
    assert uses == []
