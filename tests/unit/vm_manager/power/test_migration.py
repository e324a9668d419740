"""Following a migration, and removing the lock of one that was cut off."""

import threading
from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.context.cluster_lock import ClusterLock
from homelab.errors import TaskFailed
from homelab.model import VmRow
from homelab.model.downtime import Downtime
from homelab.state import vm_notes
from homelab.vm_manager.power.downtime import VmDowntime
from homelab.vm_manager.power.migration import describe_progress, migrate, unlock_interrupted_moves
from unit.builders import NOW, config, node_config, vm
from unit.contexts import context

FOUND = [
    "2026-01-08 12:00:00 found generated disk 'tank:vm-100-cloudinit' (in current VM config)",
    "2026-01-08 12:00:00 found local disk 'tank:vm-100-disk-0' (attached)",
]
DONE = "2026-01-08 12:00:01 volume 'tank:vm-100-cloudinit' is 'tank:vm-100-cloudinit' on the target"
DD = "2026-01-08 12:00:09 2147483648 bytes (2.1 GB, 2.0 GiB) copied, 9 s, 239 MB/s"
ZFS = "2026-01-08 12:00:02 12:00:02   1.50G   tank/vm-100-disk-0@__migration__"
ZFS_ESTIMATE = "2026-01-08 12:00:01 full send of tank/vm-100-disk-0@__migration__ estimated size is 9.80G"


@pytest.mark.parametrize(
    ("log", "progress"),
    [
        ([], "preparing the copy to pve4"),
        (FOUND, "copying disk 1 of 2 to pve4"),
        ([*FOUND, DD, DONE, ZFS_ESTIMATE], "copying disk 2 of 2 to pve4"),
        ([*FOUND, DONE, DD], "copying disk 2 of 2 to pve4, 2 GiB so far"),
        ([*FOUND, DONE, ZFS], "copying disk 2 of 2 to pve4, 1.5 GiB so far"),
        ([*FOUND, DONE, DD, DONE], "handing it over to pve4"),
    ],
)
def test_progress_is_read_from_the_task_log(log, progress):
    assert describe_progress(log, "pve4") == progress


def begin_migration(pve):
    """Return a context and the steps of a VM that is off."""
    run = replace(context(pve), cluster_lock=Mock(ClusterLock))
    steps = Mock(VmDowntime, vm=vm(), node=node_config(), **{"reload.return_value": vm(node="pve4")})
    pve.tasks.return_value = ()
    return run, steps


def test_lock_is_confirmed_while_the_request_blocks_as_it_does_over_ssh():
    run, steps = begin_migration(Mock(Proxmox))
    confirmations = threading.Semaphore(0)
    run.cluster_lock.confirm.side_effect = confirmations.release
    seen = []
    run.pve.migrate_vm.side_effect = lambda *_, **__: seen.extend(confirmations.acquire(timeout=10) for _ in range(3))

    migrate(run, steps, "pve4", "", as_root=False)

    assert seen == [True] * 3


def test_vm_has_moved_although_the_cleanup_of_its_task_has_failed():
    run, steps = begin_migration(Mock(Proxmox))
    run.pve.migrate_vm.side_effect = TaskFailed("task qmigrate failed", "migration problems")

    migrate(run, steps, "pve4", "", as_root=False)

    assert (steps.vm.node, steps.node.pve_host) == ("pve4", "pve4")
    steps.power_on.assert_not_called()


@pytest.mark.parametrize(
    ("downtime", "changes", "is_unlocked"),
    [
        pytest.param(Downtime(NOW, moves_to="pve4"), {}, True, id="cut off"),
        pytest.param(Downtime(NOW, moves_to="pve4"), {"tasks": [Mock(vmid="107")]}, False, id="still copying"),
        pytest.param(Downtime(NOW, moves_to="pve4"), {"missing": ("a:vm-107-disk-2",)}, False, id="new disk names"),
        pytest.param(Downtime(NOW, moves_to="pve4"), {"missing": None}, False, id="disks unknown"),
        pytest.param(Downtime(NOW, moves_to="pve4"), {"is_dry_run": True}, False, id="dry run"),
        pytest.param(Downtime(NOW, stays_off=True), {}, False, id="the owner migrates a stopped VM"),
        pytest.param(None, {}, False, id="the owner's own migration"),
    ],
)
def test_only_the_lock_of_an_own_move_that_was_cut_off_is_removed(downtime, changes, is_unlocked):
    found = vm(lock="migrate")
    found = vm_notes.as_if_saved(found, vm_notes.read(found.config)._replace(downtime=downtime))
    pve = Mock(Proxmox, listed_vms=[VmRow(107, "pve1", "k3s-vm-pve1", lock="migrate")])
    pve.vm.return_value, pve.vm_status.return_value = found, found.status
    pve.tasks.return_value = changes.get("tasks", ())
    pve.missing_disks.return_value = changes.get("missing", ())
    run = context(pve, config=config(node_config()))
    run.journal.is_read_only = changes.get("is_dry_run", False)

    unlock_interrupted_moves(run)

    assert pve.unlock_vm.called is is_unlocked
