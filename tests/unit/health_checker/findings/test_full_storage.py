"""Warnings about nearly full storages."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.parsers import parse_backup_jobs
from homelab.health_checker.findings.full_storage import find_full_storages, judge_storage
from homelab.model import GIB
from homelab.model.proxmox import StorageUsage
from homelab.model.settings import ScheduleConfig
from support.remote_schedule import KEY
from unit.builders import config, node_config, vm
from unit.surveys import survey_of


def find_warnings(storages, vms, jobs=()):
    survey = survey_of(*vms)
    survey.context.result.storages = storages
    survey.context.pve.backup_jobs.return_value = parse_backup_jobs(list(jobs))
    return [finding.text for finding in find_full_storages(survey)]


def usage(used_gib: int, total_gib: int, kind: str = "zfspool") -> StorageUsage:
    return StorageUsage("pve1", "local-zfs", kind, False, used_gib * GIB, total_gib * GIB)


@pytest.mark.parametrize(
    ("storage", "state"),
    [
        (usage(899, 1000), None),
        (usage(900, 1000), "is at least 90% full"),
        (usage(949, 1000, "lvm"), "is at least 90% full"),
        (usage(950, 1000, "dir"), "is at least 95% full"),
        (usage(1000, 1000, "lvmthin"), "is at least 99% full"),
        (usage(3, 10), "has less than 8 GiB free"),
        (usage(3, 11), "has less than 18 GiB free"),
        (usage(95, 112), "has less than 18 GiB free"),
        (usage(94, 112), None),
        (usage(3, 10, "lvmthin"), None),
        (usage(45, 54, "lvmthin"), "has less than 10 GiB free"),
        (usage(44, 54, "lvmthin"), None),
        (usage(51, 100, "lvm"), "has less than 50 GiB free"),
        (usage(50, 100, "lvm"), None),
        (usage(17, 20, "dir"), "has less than 4 GiB free"),
        (usage(16, 20, "dir"), None),
        (usage(0, 0), None),
        (usage(99, 100)._replace(name="backups"), None),
        (usage(99, 100)._replace(node="pve2"), None),
    ],
)
def test_storage_with_a_vm_disk_is_reported_when_nearly_full(storage: StorageUsage, state: str | None) -> None:
    headlines = [warning.partition("\n")[0].partition(":")[0] for warning in find_warnings([storage], [vm()])]

    assert headlines == ([f"storage local-zfs on pve1 {state}"] if state else [])


@pytest.mark.parametrize(
    ("other", "is_shared", "says_to_free"),
    [
        (vm(qmpstatus="io-error"), False, False),
        (vm(qmpstatus="paused"), False, True),
        (vm(node="pve2", qmpstatus="io-error"), False, True),
        (vm(node="pve2", qmpstatus="io-error"), True, False),
    ],
    ids=["paused by it", "paused by its owner", "paused by a namesake", "paused by it on another host"],
)
def test_advice_to_free_space_is_left_to_the_error_of_a_vm_that_the_storage_has_paused(other, is_shared, says_to_free):
    (warning,) = find_warnings([usage(99, 100)._replace(is_shared=is_shared)], [vm(), other])

    assert ("Free some space" in warning, "To see what it holds" in warning) == (says_to_free, True)


def test_storage_without_room_is_no_finding_if_rebuilds_use_another_one():
    elsewhere = vm({"scsi0": "tank:vm-107-disk-0,size=50G"})

    assert find_warnings([usage(45, 54, "lvmthin")._replace(name="tank")], [elsewhere]) == []


def test_only_the_early_warning_is_a_precaution_and_each_later_step_is_news():
    findings = [judge_storage(usage(used_gib, 50), survey_of(vm()).nodes) for used_gib in (33, 43, 45)]

    assert [finding.is_precaution for finding in findings] == [True, False, False]
    assert [finding.level for finding in findings] == [-1, 0, 90], "earlier versions have stored 0 and 90"


def test_unused_disk_that_is_no_old_os_disk_is_no_reason_to_prune():
    (warning,) = find_warnings([usage(99, 100)], [vm({"unused0": "local-zfs:vm-107-disk-5"})])

    assert "prune" not in warning


def test_shared_storage_is_reported_once() -> None:
    shared = usage(91, 100, "nfs")._replace(is_shared=True)

    (warning,) = find_warnings([shared, shared._replace(node="pve2")], [vm(), vm()._replace(node="pve2")])

    assert warning.startswith("storage local-zfs is at least 90% full\n")


@pytest.mark.parametrize(("job", "count"), [({}, 1), ({"vmid": "300"}, 0), ({"enabled": 0}, 0), ({"storage": "b"}, 0)])
def test_backup_storage_is_reported_only_if_a_job_saves_these_vms_there(job, count) -> None:
    jobs = [{"id": "nightly", "vmid": "107", "storage": "nas", **job}]

    assert len(find_warnings([usage(99, 100)._replace(name="nas")], [vm()], jobs)) == count


def survey_with_schedule(machine):
    survey = survey_of()
    survey.context.config = replace(config(node_config(1), node_config(2)), schedule=ScheduleConfig(machine, KEY))
    survey.context.result.storages = [usage(95, 100, "dir")._replace(name="local")]
    return survey


@pytest.mark.parametrize(("machine", "subjects"), [("pve1", ["pve1/local"]), ("pve2", []), ("me@nas", []), (None, [])])
def test_root_disk_is_watched_on_the_host_of_the_schedule(machine, subjects):
    assert [finding.subject for finding in find_full_storages(survey_with_schedule(machine))] == subjects


@pytest.mark.parametrize(
    ("free_bytes", "said"), [(GIB, []), (GIB - 1, ["the disk of me@nas has less than 1 GiB free"])]
)
def test_schedule_measures_its_own_disk(tmp_path, monkeypatch, free_bytes, said):
    monkeypatch.setenv("HOMELAB_SCHEDULE_DIR", str(tmp_path))
    monkeypatch.setattr("shutil.disk_usage", lambda _: Mock(free=free_bytes))

    assert [finding.problem.what for finding in find_full_storages(survey_with_schedule("me@nas"))] == said
