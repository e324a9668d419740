"""Which migrations the task lists of the hosts show for a VM."""

from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.health_checker.vms.migrations import read_history
from homelab.model import ProxmoxHost, TaskRow
from unit.builders import vm

VM = vm({"meta": "creation-qemu=9.2.0,ctime=1000"})
RETURN_LOG = [
    "starting migration of VM 107 to node 'pve1' (192.0.2.1)",
    "volume 'a:vm-107-disk-0' is 'a:vm-107-disk-2' on the target",
    "migration finished successfully (duration 00:01:00)",
]


def task(kind, start_time):
    return Mock(TaskRow, kind=kind, start_time=start_time, end_time=start_time + 60, succeeded=True)


@pytest.mark.parametrize(
    ("elsewhere", "new_names"),
    [([], []), ([task("qmigrate", 9000), task("qmrestore", 5000)], [{"a:vm-107-disk-0": "a:vm-107-disk-2"}])],
    ids=["never away", "recovered elsewhere, and migrated back"],
)
def test_return_to_the_first_host_is_found_although_that_host_has_no_migration(elsewhere, new_names):
    pve = Mock(Proxmox)
    pve.members.return_value = [ProxmoxHost(name, "", is_online=True, is_local=False) for name in ("pve1", "pve2")]
    pve.tasks.side_effect = lambda host, **_: [task("qmcreate", 1000)] if host == "pve1" else elsewhere
    pve.task_log.return_value = RETURN_LOG

    assert [migration.new_names for migration in read_history(pve, VM).migrations] == new_names
