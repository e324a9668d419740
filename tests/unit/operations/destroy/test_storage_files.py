"""Which files on Proxmox storages `destroy` finds, and when it refuses to delete them."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.backups import LastBackup
from homelab.clients.proxmox.client import Proxmox
from homelab.errors import NodeFailed, Problem, Refused
from homelab.model import ClusterStatus, ProxmoxHost, VolumeRow
from homelab.operations.destroy import storage_files
from homelab.operations.destroy.storage_files import StorageFile, delete_file, find_files, list_usable_storages
from unit.builders import STORAGE, vm
from unit.contexts import context

CHECKSUM = "0123456789ab"
IMPORT = f"local:import/noble-{CHECKSUM}.qcow2"
ISO = f"local:iso/jammy-server-cloudimg-amd64-{CHECKSUM}.img"
SNIPPET = "local:snippets/homelab-vendor-1f.yaml"
LOCAL = STORAGE._replace(name="local", content=frozenset({"iso", "import", "snippets"}))
FAILURE = Refused("GET storage", "timeout", status=500)


def rows(*volumes):
    return [VolumeRow(volume, "", 1, None) for volume in volumes]


def test_only_homelabs_files_are_found_and_a_shared_storage_is_listed_once():
    of_user = ("local:iso/noble.img", f"local:iso/windows-{CHECKSUM}.img", "local:snippets/vendor.yaml")
    pve = Mock(**{"storage_content.return_value": rows(IMPORT, ISO, SNIPPET, *of_user)})
    storages = [STORAGE, LOCAL._replace(is_shared=True)]

    assert list(find_files(context(pve), {"pve1": storages, "pve2": storages})) == [
        StorageFile("pve1", IMPORT, 1, CHECKSUM),
        StorageFile("pve1", ISO, 1, CHECKSUM),
        StorageFile("pve1", SNIPPET, 1),
    ]


def test_unreadable_storage_is_a_problem_and_the_others_are_still_read():
    pve = Mock(**{"storage_content.side_effect": [FAILURE, rows(SNIPPET)]})

    problem, file = find_files(context(pve), {"pve1": [LOCAL], "pve2": [LOCAL]})

    assert (type(problem), problem.why) == (Problem, str(FAILURE))
    assert file == StorageFile("pve2", SNIPPET, 1)


def test_node_whose_storages_cannot_be_listed_does_not_count_as_empty():
    problem = list_usable_storages(context(Mock(**{"storages.side_effect": FAILURE})), "pve1")

    assert (type(problem), problem.why) == (Problem, str(FAILURE))


@pytest.mark.parametrize(
    ("has_root", "is_used", "checksum", "why"),
    [
        (True, True, CHECKSUM, "a VM uses it"),
        (True, False, "f" * 12, "checksum does not match"),
        (False, False, CHECKSUM, "needs SSH access"),
    ],
)
def test_file_that_may_be_in_use_or_is_not_homelabs_is_kept(has_root, is_used, checksum, why):
    pve = Mock()
    pve.has_root.return_value = has_root
    pve.is_used_by_vms.return_value = is_used
    pve.hash_file.return_value = checksum.ljust(64, "0")

    with pytest.raises(NodeFailed, match=why):
        delete_file(context(pve), StorageFile("pve1", ISO, 1, CHECKSUM))

    pve.delete_volume.assert_not_called()


def test_import_file_is_deleted_without_ssh():
    pve = Mock(**{"has_root.return_value": False})

    delete_file(context(pve), StorageFile("pve1", IMPORT, 1, CHECKSUM))

    pve.delete_volume.assert_called_once_with("pve1", IMPORT, as_root=False)


@pytest.mark.parametrize(
    "file", [StorageFile("pve1", ISO, 1, CHECKSUM), StorageFile("pve1", SNIPPET, 1)], ids=["image", "snippet"]
)
def test_unused_file_is_deleted_and_only_an_image_needs_a_matching_checksum(file):
    pve = Mock(["has_root", "is_used_by_vms", "image_path", "hash_file", "delete_volume"])
    pve.has_root.return_value = True
    pve.is_used_by_vms.return_value = False
    pve.hash_file.return_value = CHECKSUM.ljust(64, "0")

    delete_file(context(pve), file)

    pve.delete_volume.assert_called_once_with("pve1", file.volume, as_root=True)
    assert pve.hash_file.called is (file.volume == ISO)


def test_storage_that_is_offline_or_disabled_is_not_searched():
    offline = LOCAL._replace(name="nas", is_active=False)
    pve = Mock(["storages"], **{"storages.return_value": [LOCAL, offline, offline._replace(is_enabled=False)]})

    assert list_usable_storages(context(pve), "pve1") == (LOCAL,)


PBS = LastBackup("pbs:backup/vm/107/2026-12-01T04:30:05Z", host="pve1")


@pytest.mark.parametrize(
    ("last", "is_online", "described"),
    [
        pytest.param(PBS, True, "2026-12-01 04:30 on pbs", id="dated"),
        pytest.param(PBS._replace(host="pve2"), True, "2026-12-01 04:30 on pbs of pve2", id="other-host"),
        pytest.param(PBS._replace(volume="nas:backup/mine.vma"), True, "nas:backup/mine.vma", id="renamed"),
        pytest.param(LastBackup(uncertainty="the storage nas is disabled"), True, None, id="may-exist"),
        pytest.param(LastBackup(), False, None, id="offline-host"),
        pytest.param(LastBackup(), True, "", id="none"),
    ],
)
def test_vm_has_no_backup_only_if_none_can_exist(monkeypatch, last, is_online, described):
    monkeypatch.setattr(storage_files, "find_backup", lambda *_: (last, ()))
    cluster = ClusterStatus((ProxmoxHost("pve2", "192.0.2.12", is_online, is_local=False),), is_quorate=True)

    assert storage_files.find_newest_backup(context(Mock(Proxmox, links={}), cluster=cluster), vm()) == described
