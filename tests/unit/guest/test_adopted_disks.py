"""Whose disks are judged by what the guest agent reports."""

import pytest

from homelab.clients.proxmox.parsers import AgentFileSystem
from homelab.guest.storage.disk_usage import judge_disks
from unit.builders import node_config, vm

FULL = [AgentFileSystem(mount_point="/", used_bytes=99, total_bytes=100)]


@pytest.mark.parametrize(
    ("is_adopted", "tags", "is_reported"), [(False, "", True), (True, "homelab", True), (True, "", False)]
)
def test_full_disk_of_an_adopted_vm_is_left_to_its_owner_until_it_is_rebuilt(is_adopted, tags, is_reported):
    findings = judge_disks(node_config(is_adopted=is_adopted), vm({"tags": tags}), FULL, None)

    assert bool(findings) is is_reported
