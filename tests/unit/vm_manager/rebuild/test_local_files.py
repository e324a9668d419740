"""What `backup`, `delete-vm` and `rebuild` say about the user's files on an OS disk."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.model.os_changes import OsChange, OsChangeKind, OsScan
from homelab.vm_manager.rebuild import os_changes
from unit import builders
from unit.vm_manager.one_vm import WITH_DATA_DISK, plan_for


@pytest.mark.parametrize(
    ("scan", "description"),
    [
        (None, "unknown"),
        (OsScan(0), ""),
        (OsScan(0, is_cached=True), "any that you made after 1970-01-01T00:00:00Z"),
        (OsScan(0, has_home_files=True), "files in /home"),
        (OsScan(0, has_home_files=True, is_cached=True), "files in /home (as of 1970-01-01T00:00:00Z)"),
    ],
)
def test_description_names_only_what_may_be_on_the_disk(monkeypatch, scan, description):
    monkeypatch.setattr(os_changes, "latest_scan", lambda *_: scan)
    context = Mock()
    context.config.nodes = [SimpleNamespace(vm_name="vm")]
    vm = SimpleNamespace(is_ours=True, config=SimpleNamespace(name="vm"))

    assert os_changes.describe_local_files(context, Mock(), vm) == description


@pytest.mark.parametrize(
    ("disks", "changes"), [({}, (OsChange(OsChangeKind.FILE, "/home"),)), (WITH_DATA_DISK, ())], ids=["one", "two"]
)
def test_home_counts_as_not_kept_only_without_a_data_disk(disks, changes):
    scan = os_changes.with_unsaved_home(OsScan(0, has_home_files=True), plan_for(builders.vm(disks)))

    assert scan.changes == changes
