"""Opening a shell on a VM whose data disk has to be mounted first."""

from unittest.mock import MagicMock, Mock

import pytest

from homelab.errors import Unreachable, UnusableDisk
from homelab.guest.new_os.provisioning import ConnectedGuest
from homelab.guest.storage.block_devices import WrongOs
from homelab.guest.storage.fstab import DATA_ID, SYSTEM_ID
from homelab.k3s_manager.data_disk import takeover
from homelab.k3s_manager.data_disk.access import DataDisks
from homelab.k3s_manager.data_disk.mount import SWITCH_UNIT
from homelab.model import TAG_UNFINISHED, Action, PreviousOs, Rebuild, Verdict
from homelab.model.settings import Request
from homelab.planning.specification.data_disk import MOUNTED_DIRS, OPTIONS, MountResult
from homelab.state import vm_notes
from homelab.state.journal import Journal
from support.changes import replace
from support.fake_shell import done
from unit.builders import NODE, NOW, config, node_config, node_facts, node_plan, vm
from unit.contexts import context
from unit.k3s_manager.data_disk.machines import list_mounts, machine
from unit.vm_manager.one_vm import OneVm


@pytest.fixture
def run(tmp_path):
    """The context of a run that is not a dry run."""
    dry_run = context(Mock(tasks=Mock(return_value=[])), report=MagicMock())
    return replace(dry_run, journal=Journal(tmp_path / "journal.jsonl", dry_run.clock))


def vm_with_data_disk(tags="homelab", **noted):
    found = vm({"tags": tags, "scsi20": f"local-zfs:vm-107-disk-1,{OPTIONS},size=34G"})
    return vm_notes.as_if_saved(found, vm_notes.read(found.config)._replace(**noted))


def logins_to(shell):
    return Mock(session=lambda _: None, connect_and_store_key=Mock(return_value=shell))


@pytest.mark.parametrize(
    ("texts", "node", "copies_data", "why"),
    [
        ({DATA_ID: "old OS"}, node_config(setup_scripts=(Mock(),)), False, "its setup script has to run"),
        ({}, NODE, True, "its k3s data is still on the old OS disk"),
    ],
    ids=["setup-script", "copy"],
)
def test_new_os_does_not_take_over_the_disk_before_its_rebuild_is_ready(run, texts, node, copies_data, why):
    rebuild = Rebuild(NOW, "scsi0", "local-zfs:vm-107-disk-9", was_running=True, copies_data=copies_data)
    shell = machine(texts)
    guests = logins_to(shell)

    with pytest.raises(UnusableDisk, match=f"is unfinished: {why}"):
        DataDisks(run, guests).ensure_mounted(node, vm_with_data_disk(TAG_UNFINISHED, unfinished_rebuild=rebuild))

    assert not shell.files.exists(SYSTEM_ID)
    guests.keep_session.assert_not_called()


def test_switch_that_an_earlier_run_started_is_waited_for(run):
    def finish_switch():
        shell.files.provide("/proc/mounts", list_mounts(*MOUNTED_DIRS).encode())
        shell.files.provide(DATA_ID, b"this OS")
        return done("active\n")

    shell = machine({SYSTEM_ID: "this OS"}, {f"is-active {SWITCH_UNIT}": finish_switch})

    guest = DataDisks(run, logins_to(shell)).mount_disk(NODE, vm_with_data_disk())

    assert guest.disk is MountResult.IN_USE


def test_disk_that_was_detached_meanwhile_is_not_recorded_as_in_use(run):
    run.pve.vm_config.return_value = vm().config
    guests = Mock()

    DataDisks(run, guests).take_over(NODE, vm_with_data_disk(), ConnectedGuest(machine(), MountResult.IN_USE))

    run.pve.set_vm.assert_not_called()
    guests.keys.save_data_disk.assert_not_called()


@pytest.mark.parametrize(
    ("is_by_uuid", "warnings"), [(True, []), (False, ["k3s on k3s-vm-pve1 may not start on Proxmox VE 9"])]
)
def test_failed_login_to_repair_the_record_matters_only_if_the_disk_may_be_mounted_by_name(run, is_by_uuid, warnings):
    found = vm_with_data_disk(is_disk_by_uuid=is_by_uuid)
    guests = logins_to(None)
    guests.connect_and_store_key.side_effect = Unreachable("SSH to the VM")

    disks = DataDisks(run, guests)
    disks.repair_use_record(node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, found)), found)

    assert [call.args[0].what for call in run.report.warn.call_args_list] == warnings


def test_scheduled_run_silently_leaves_the_record_of_a_vm_whose_k3s_was_disabled(run):
    answers = {
        "LoadState": done("Id=k3s.service\nLoadState=loaded\nActiveState=inactive\n"),
        "is-enabled": done("disabled\n", exit_code=1),
    }
    shell = machine(answers=answers)
    found = vm_with_data_disk()
    scheduled = replace(run, config=config(NODE, request=Request(is_unattended=True)))

    disks = DataDisks(scheduled, logins_to(shell))
    disks.repair_use_record(node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, found)), found)

    assert all("systemctl" in line for line in shell.commands)
    run.pve.set_vm.assert_not_called()
    run.report.warn.assert_not_called()


def test_dry_run_sends_no_command_that_could_format_a_disk():
    shell = machine()

    guest = DataDisks(context(None), logins_to(shell)).mount_disk(NODE, vm_with_data_disk(is_data_disk_new=True))

    assert (guest.disk, shell.commands) == (MountResult.NOT_YET, [])


def test_os_that_may_have_booted_from_an_attached_old_disk_does_not_take_over(run):
    old = PreviousOs("local-zfs:vm-107-disk-9", "16G", NOW)
    found = vm({"scsi1": f"{old.volume},size=16G", "scsi20": f"local-zfs:vm-107-disk-1,{OPTIONS},size=34G"})
    found = vm_notes.as_if_saved(found, vm_notes.read(found.config)._replace(replaced_systems=(old,)))

    with pytest.raises(WrongOs):
        DataDisks(run, logins_to(machine({DATA_ID: "newer OS"}))).mount_disk(NODE, found)


@pytest.mark.parametrize(
    ("disk", "is_first_os", "may_still_be_formatted"),
    [
        (MountResult.NOT_YET, [], True),
        (MountResult.IN_USE, [], False),
        (MountResult.UNUSED, [True], False),
        (MountResult.OTHER_OS, [False], False),
    ],
)
def test_disk_that_is_taken_over_is_never_formatted_again(run, mocker, disk, is_first_os, may_still_be_formatted):
    take_over = mocker.patch.object(takeover, "take_over", autospec=True)
    found = vm_with_data_disk(is_data_disk_new=True)
    pve = OneVm(found)
    guests = Mock()

    DataDisks(replace(run, pve=pve), guests).take_over(NODE, found, ConnectedGuest(machine(), disk))

    assert [call.kwargs["is_first_os"] for call in take_over.call_args_list] == is_first_os
    assert pve.record.is_data_disk_new is may_still_be_formatted
    assert guests.keys.save_data_disk.called is not may_still_be_formatted


def test_failed_login_is_an_error_while_the_notes_allow_formatting_the_disk(run):
    found = vm_with_data_disk(is_data_disk_new=True)
    guests = logins_to(None)
    guests.connect_and_store_key.side_effect = Unreachable("SSH to the VM")

    with pytest.raises(Unreachable):
        DataDisks(run, guests).repair_use_record(node_plan(Action.KEEP, node_facts(Verdict.HEALTHY, found)), found)
