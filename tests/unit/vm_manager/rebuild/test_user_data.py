"""The hourly job in a VM that someone is working on, the mounts of a setup script, and when an old disk may expire."""

from pathlib import Path

import pytest

from homelab.context.signs import LeftAlone
from homelab.errors import Failed
from homelab.guest.files.scan_os_disk import VERSION
from homelab.guest.user_data import restore
from homelab.model import DAY_S, Action
from homelab.model.os_changes import OsScan
from homelab.model.settings import ScriptSource
from homelab.planning.schedule.signs import Reason, Sign
from homelab.report import Report
from homelab.vm_manager.rebuild import user_data
from unit.builders import node_config, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, REBUILD, SWAPPED, TITLE, WITH_DATA_DISK, OneVm, fake_k3s, noted, plan_for


def test_vm_that_is_left_alone_causes_no_warning_and_is_tried_again_by_the_next_run():
    found = vm(WITH_DATA_DISK)
    run = context(OneVm(found))
    k3s = fake_k3s()
    k3s.data_disks.ensure_mounted.side_effect = LeftAlone(NAME, Reason(Sign.CONSOLE, "its console is open"))

    outcomes = [user_data.ensure_hourly_job(run, k3s, plan_for(found), found) for _ in range(2)]

    assert outcomes == [(), ()]
    assert k3s.data_disks.ensure_mounted.call_count == 2


@pytest.mark.parametrize("values", [WITH_DATA_DISK, {}], ids=["two disks", "one disk"])
def test_old_os_is_prepared_for_an_undo_and_a_failure_of_that_does_not_cost_the_copy_of_home(mocker, values):
    found = vm(values)
    keep = mocker.patch.object(user_data, "keep_os_settings", autospec=True, side_effect=Failed("disk is full"))
    save = mocker.patch.object(user_data.save, "save", autospec=True)
    mocker.patch.object(user_data.tools, "install_missing", autospec=True)

    user_data.save_before_shutdown(context(OneVm(found)), fake_k3s(), plan_for(found))

    assert (keep.called, save.called) == (True, bool(values))


@pytest.mark.parametrize("values", [WITH_DATA_DISK, {}], ids=["two disks", "one disk"])
def test_failed_login_before_the_shutdown_is_noted_only_if_home_would_have_been_copied(mocker, values):
    found = vm(values)
    run = context(OneVm(found), report=mocker.Mock(spec=Report))
    k3s = fake_k3s()
    k3s.guests.connect.side_effect = Failed("no login")

    user_data.save_before_shutdown(run, k3s, plan_for(found))

    assert run.report.note.called is bool(values)


def test_mount_of_a_setup_script_that_fails_in_a_new_vm_is_a_warning(monkeypatch):
    result = restore.RestoredUserData(not_mounted={"/mnt/nas": "access denied by server"})
    monkeypatch.setattr(restore, "read_restore_result", lambda _shell: result)
    found = vm({"tags": "homelab;homelab-unfinished"})
    block = node_config(setup_scripts=(ScriptSource("VM_SETUP_SCRIPT", Path("setup.sh")),))
    run = context(OneVm(found))

    outcomes = user_data.summarize(run, fake_k3s(), plan_for(found, Action.CREATE, config=block), found)

    (warning,) = run.report.warnings
    assert warning.startswith(f"{TITLE} cannot mount /mnt/nas: access denied by server")
    assert "sudo mount -a" in warning
    assert outcomes == ()


@pytest.mark.parametrize(
    ("copy_age_s", "old_script", "is_lost", "may_expire"),
    [(0, "", False, True), (DAY_S, "", False, False), (0, "0123456789ab", False, False), (0, "", True, False)],
    ids=["all-saved", "copy-of-an-earlier-shutdown", "script-not-run-again", "disk-is-lost"],
)
def test_old_disk_may_expire_only_if_nothing_exists_only_there(
    monkeypatch, tmp_path, copy_age_s, old_script, is_lost, may_expire
):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    saved_at = REBUILD.started_at - copy_age_s
    result = restore.RestoredUserData(saved_at, is_final=True, scan=OsScan(saved_at, version=VERSION))
    monkeypatch.setattr(restore, "read_restore_result", lambda _shell: result)
    rebuild = REBUILD._replace(was_running=True, is_old_disk_lost=is_lost)
    found = noted(vm({**SWAPPED, **WITH_DATA_DISK}), unfinished_rebuild=rebuild, setup_script=old_script)
    pve = OneVm(found)
    pve.zvol_written_bytes = lambda *_: 0

    user_data.summarize(context(pve), fake_k3s(), plan_for(found, Action.REPLACE), found)

    assert bool(pve.record.redundant_disks) is may_expire
