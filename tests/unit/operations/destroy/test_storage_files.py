"""Which files on Proxmox storages `destroy` finds, and when it refuses to delete them."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, Problem, Refused
from homelab.model import VolumeRow
from homelab.operations.destroy.storage_files import StorageFile, delete_file, find_files, list_usable_storages
from unit.builders import STORAGE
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
