"""A new disk does not get the name of an old copy on a replication target."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, TimedOut, Unreachable
from homelab.model import Action, Verdict
from homelab.vm_manager.old_os_disks.replicated_disks import free_next_disk_name
from homelab.vm_manager.power.vm_values import list_new_disk_storages
from unit.builders import node_facts, node_plan, vm

NODE = node_plan(Action.REPLACE, node_facts(Verdict.HEALTHY, vm()))


def with_copies(*numbers, has_root=True):
    """Return a context whose VM has the disks 0 and 2, and whose job never runs."""
    disks = {"pve1": (0, 2), "pve2": numbers}
    context = Mock()
    context.is_offline.return_value = False
    context.pve.replication_targets.return_value = {"107-0": "pve2"}
    context.pve.storage_content.side_effect = lambda node, storage, vmid: [
        SimpleNamespace(volume=f"{storage}:vm-{vmid}-disk-{number}") for number in disks[node]
    ]
    context.pve.has_root.return_value = has_root
    context.pve.wait_while.side_effect = TimedOut("replication", "it is still in progress", "")
    return context


def test_old_copy_with_another_name_causes_no_wait():
    context = with_copies(0, 2, 3)

    free_next_disk_name(context, NODE, "tank", can_wait=True)

    assert not context.pve.wait_while.called


@pytest.mark.parametrize(("has_root", "timeout_s"), [(True, 120), (False, 1020)])
def test_copy_that_stays_refuses_work_that_can_wait(has_root, timeout_s):
    context = with_copies(0, 1, 2, has_root=has_root)

    with pytest.raises(NodeFailed) as refusal:
        free_next_disk_name(context, NODE, "tank", can_wait=True)

    assert "pvesm free tank:vm-107-disk-1" in refusal.value.cure
    assert (context.pve.schedule_replication.called, context.pve.wait_while.call_args.args[2]) == (has_root, timeout_s)


def test_copy_that_stays_does_not_block_a_repair():
    context = with_copies(1, has_root=False)

    free_next_disk_name(context, NODE, "tank", can_wait=False)

    assert "pvesm free tank:vm-107-disk-1" in context.report.warn.call_args.args[0].cure


def test_offline_target_is_not_read_and_the_warning_says_how_to_delete_its_job():
    context = with_copies(1)
    context.is_offline.return_value = True

    free_next_disk_name(context, NODE, "tank", can_wait=True)

    assert "pvesr delete 107-0 --keep 1" in context.report.warn.call_args.args[0].cure
    assert not context.pve.storage_content.called


def test_unreadable_target_causes_only_a_warning():
    context = with_copies()
    context.pve.storage_content.side_effect = [(), Unreachable("pve2", "no route to host", "")]

    free_next_disk_name(context, NODE, "tank", can_wait=True)

    assert "pvesr status" in context.report.warn.call_args.args[0].cure


def test_copy_that_the_job_has_deleted_is_in_the_result_which_a_scheduled_run_prints_too():
    context = with_copies(0, 1, 2)
    context.pve.wait_while.side_effect = None

    free_next_disk_name(context, NODE, "tank", can_wait=True)

    (outcome,) = context.report.add.call_args.args[0]
    assert "107-0 has deleted the old tank:vm-107-disk-1 on pve2" in outcome.what


def test_only_a_request_for_a_new_disk_in_the_options_needs_a_free_name():
    values = {"scsi1": "tank:50,ssd=1", "scsi2": "slow:vm-107-disk-3", "scsi3": "", "ide2": "x:cloudinit", "cores": "2"}

    assert list_new_disk_storages(values) == ["tank"]


def test_unreadable_list_of_jobs_does_not_block_the_new_disk():
    context = with_copies(1)
    context.pve.replication_targets.side_effect = Unreachable("pve1", "no route to host", "")

    free_next_disk_name(context, NODE, "tank", can_wait=True)

    assert not context.pve.storage_content.called
