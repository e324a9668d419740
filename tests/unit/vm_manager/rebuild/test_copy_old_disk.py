"""Attaching the old OS disk to the new OS and detaching it, and when the copy from it counts."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.k3s_manager.data_disk import old_disk
from homelab.model import GIB, Action
from homelab.vm_manager.rebuild import copy_old_disk
from homelab.vm_manager.rebuild.copy_old_disk import copy_host_paths, copy_k3s_data, detach_old_disk
from support.fake_shell import FakeShell, done
from unit.builders import vm
from unit.contexts import context
from unit.vm_manager.one_vm import OLD_OS, REBUILD, SWAPPED, WITH_DATA_DISK, OneVm, fake_k3s, noted, plan_for

COPYING = REBUILD._replace(copies_host_paths=True)
FOUND = noted(vm({**SWAPPED, **WITH_DATA_DISK}), unfinished_rebuild=COPYING)
OLD_SLOT = "scsi22"


@pytest.fixture
def guest(monkeypatch):
    """Replace the work inside the VM. The old disk has 10 GiB in a directory of pods."""
    steps = Mock()
    contents = old_disk.OldDiskContents((), ("/srv/db",), (), 10 * GIB, "", "")
    steps.read_contents_outside_data_disk.return_value = contents
    for name in ("mount", "unmount", "read_contents_outside_data_disk", "copy", "commit_copy"):
        monkeypatch.setattr(old_disk, name, getattr(steps, name))
    return steps


def copy_pod_directory(pve, used_gib=1):
    shell = FakeShell(lambda line, _: done(f"{50 * GIB} {used_gib * GIB}" if " df " in line else ""))
    k3s = fake_k3s(shell=shell)
    k3s.risks.host_paths_to_migrate.return_value = ("/srv/db",)
    copy_host_paths(context(pve), k3s, plan_for(FOUND, Action.REPLACE), COPYING)
    return k3s


def test_data_disk_on_which_k3s_may_have_run_is_not_filled_again(guest):
    pve = OneVm(FOUND)
    k3s = fake_k3s(shell=FakeShell(lambda *_: done("the ID of a committed copy")))

    copy_k3s_data(context(pve), k3s, plan_for(FOUND, Action.REPLACE), REBUILD._replace(copies_data=True))

    assert pve.values == FOUND.config.values
    guest.copy.assert_not_called()


def test_rebuild_is_refused_if_the_directories_of_pods_do_not_fit_on_the_data_disk(guest):
    with pytest.raises(NodeFailed, match="pods have files in /srv/db: cannot move the files") as refusal:
        copy_pod_directory(OneVm(FOUND), used_gib=45)

    assert refusal.value.cure.startswith("Free some space on the data disk.")
    guest.copy.assert_not_called()


def test_rebuild_is_refused_if_proxmox_postpones_attaching_the_old_disk(guest):
    pve = OneVm(FOUND)
    pve.add_disk = lambda _node, _vmid, slot, disk: pve.pending.update({slot: disk})

    with pytest.raises(NodeFailed, match="cannot attach the old OS disk to the running VM"):
        copy_pod_directory(pve)

    guest.mount.assert_not_called()


def test_copy_does_not_count_while_the_old_disk_cannot_be_detached(guest):
    pve = OneVm(FOUND)
    pve.busy_slots = {OLD_SLOT}

    with pytest.raises(NodeFailed, match=f"cannot detach the old OS disk: .*{OLD_SLOT} is busy"):
        copy_pod_directory(pve)

    guest.commit_copy.assert_not_called()
    assert pve.record.unfinished_rebuild.copies_host_paths


def test_copied_directories_are_recorded_even_if_the_notes_were_cleared_during_the_copy(guest):
    pve = OneVm(FOUND)
    guest.copy.side_effect = lambda *_: pve.values.pop("description")

    copy_pod_directory(pve)

    assert (pve.record.host_paths, pve.record.unfinished_rebuild) == ({"/srv/db"}, None)
    assert pve.vm_config().unused_volumes == {OLD_OS}


@pytest.mark.parametrize("pending", [{}, {OLD_SLOT: ""}], ids=["attached", "detached-by-the-shutdown"])
def test_old_disk_that_an_interrupted_copy_left_attached_is_detached_and_kept(pending):
    found = noted(vm({"scsi0": SWAPPED["scsi0"], OLD_SLOT: OLD_OS}), unfinished_rebuild=COPYING)
    pve = OneVm(found)
    pve.pending |= pending

    detach_old_disk(context(pve), found, COPYING)

    assert pve.events == ["shutdown"]
    assert pve.vm_config().unused_volumes == {OLD_OS}


def test_finished_copy_is_committed_so_that_no_later_run_overwrites_newer_files(guest, monkeypatch):
    monkeypatch.setattr(copy_old_disk, "read_mounts", lambda _shell: {old_disk.OLD_ROOT: "/dev/sdc1"})
    pve = OneVm(FOUND)

    k3s = copy_pod_directory(pve)

    assert [name for name, *_ in guest.mock_calls[-3:]] == ["copy", "unmount", "commit_copy"]
    assert not pve.record.unfinished_rebuild.copies_host_paths
    k3s.risks.dismiss.assert_called_once_with(FOUND, [])
