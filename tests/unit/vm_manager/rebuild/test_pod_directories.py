"""When the directories of pods are left on the OS disk."""

import pytest

from homelab.clients.ssh.checked import CheckKilled, Failure
from homelab.errors import NodeFailed
from homelab.model import Action
from homelab.model.settings import Request, VmRequest
from homelab.vm_manager.rebuild import host_paths
from support.fake_shell import done
from unit.builders import NODE, config, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, OLD_OS, WITH_DATA_DISK, OneVm, fake_k3s, noted, plan_for


def test_killed_check_gives_up_no_directory_even_if_data_loss_is_allowed():
    found = vm(WITH_DATA_DISK)
    run = context(OneVm(found), config=config(NODE, request=Request(vms={1: VmRequest(allow_data_loss=True)})))
    k3s = fake_k3s()
    k3s.risks.host_paths_to_migrate.return_value = ("/srv/db",)
    k3s.data_disks.ensure_mounted.side_effect = CheckKilled(NAME, Failure(["findmnt"], done(exit_code=137)))

    with pytest.raises(CheckKilled):
        host_paths.migrate_host_paths(run, k3s, plan_for(found, Action.REPLACE), may_copy_from_old_disk=False)

    assert run.report.warnings == ()


@pytest.mark.parametrize(("moved", "only_copies"), [([], {OLD_OS}), (["/srv"], set())], ids=["os-disk", "data-disk"])
def test_undo_marks_the_disk_that_it_leaves_only_if_pods_have_files_on_it(moved, only_copies):
    found = noted(vm(WITH_DATA_DISK), host_paths=frozenset(moved))
    pve = OneVm(found)
    run = context(pve)
    k3s = fake_k3s()
    k3s.risks.host_paths_to_migrate.return_value = ("/srv/db",)

    host_paths.skip_host_paths(run, k3s, plan_for(found, Action.UNDO))

    assert pve.record.disks_with_unsaved_files == only_copies
    assert len(run.report.warnings) == len(only_copies)


def test_no_directory_is_moved_in_a_vm_without_a_data_disk():
    pve = OneVm(vm())
    k3s = fake_k3s()
    k3s.risks.host_paths_to_migrate.return_value = ("/srv/db",)

    host_paths.migrate_host_paths(context(pve), k3s, plan_for(vm(), Action.REPLACE), may_copy_from_old_disk=False)

    assert (k3s.data_disks.ensure_mounted().commands, pve.record.host_paths) == ([], set())


@pytest.mark.parametrize(
    ("action", "is_responsive", "is_tried"),
    [(Action.REPLACE, True, True), (Action.REPLACE, False, False), (Action.UNDO, True, False)],
)
def test_read_only_directory_that_cannot_move_refuses_no_rebuild(action, is_responsive, is_tried):
    found = vm(WITH_DATA_DISK)
    k3s = fake_k3s()
    k3s.is_responsive.return_value = is_responsive
    k3s.risks.host_paths_to_migrate.return_value = ()
    k3s.risks.dismissed.return_value = frozenset()
    k3s.risks.read_only_paths.return_value = ["/srv/media"]
    k3s.data_disks.ensure_mounted.side_effect = NodeFailed("cannot move the k3s data", "a write failed", "Run again.")

    host_paths.migrate_host_paths(context(OneVm(found)), k3s, plan_for(found, action), may_copy_from_old_disk=False)

    assert k3s.data_disks.ensure_mounted.called is is_tried
