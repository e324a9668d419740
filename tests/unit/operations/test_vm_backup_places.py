"""Where `status` offers a backup job if the host has no shared storage."""

from unittest.mock import MagicMock, Mock

import pytest

from homelab.clients.proxmox.backups import LastBackup
from homelab.errors import Refused
from unit.builders import STORAGE, vm


@pytest.mark.parametrize(
    ("names", "separate", "offered"),
    [
        (["local", "hdd"], [{"hdd"}], "hdd"),
        (["local", "hdd"], [set()], None),
        (["local", "hdd"], Refused("GET disks", "forbidden", status=403), None),
        (["local"], AssertionError("no request is needed"), None),
    ],
    ids=["another disk", "the same disk", "unknown", "only the root file system"],
)
def test_job_is_offered_on_a_local_storage_only_if_it_is_on_another_disk(monkeypatch, names, separate, offered):
    monkeypatch.setattr(vm_backups, "list_storages_on_other_disks", Mock(side_effect=separate))
    survey = MagicMock()
    survey.read_backup_jobs.return_value = {107: ()}
    survey.read_last_backup.return_value = LastBackup(storages=tuple(STORAGE._replace(name=name) for name in names))
    survey.context.pve.allocated_bytes.return_value = 1

    command = vm_backups.to_json(vm_backups.read_statuses_with_jobs(survey, [vm()]))[107]["command"]

    assert (command and command.split("--storage ")[1].split()[0]) == offered
