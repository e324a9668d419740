"""A backup storage that cannot be read never means that a VM has no backup."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.backups import find_backup_jobs, find_last_backup
from homelab.errors import Interrupted, Refused
from homelab.model import VolumeRow
from unit.builders import STORAGE, vm

STORAGES = [STORAGE._replace(name=name, content=frozenset({"backup"})) for name in ("nas", "usb")]


def proxmox(*listings):
    return Mock(**{"storages.return_value": STORAGES, "storage_content.side_effect": listings})


def test_unreadable_storage_is_named_beside_the_backup_on_another():
    backup = VolumeRow("usb:backup/vzdump-qemu-107.vma", "backup", 1, 107, changed_at=1_700_000_000)

    last = find_last_backup(proxmox(Refused("GET content", "timeout", status=500), [backup]), vm())

    assert (last.volume, last.uncertainty) == (backup.volume, "the storage nas cannot be read")


def test_ctrl_c_is_not_taken_for_an_unreadable_storage_or_job():
    with pytest.raises(Interrupted):
        find_last_backup(proxmox(Interrupted("interrupted")), vm())
    with pytest.raises(Interrupted):
        find_backup_jobs(Mock(**{"backup_jobs.side_effect": Interrupted("interrupted")}), [vm()])
