"""What a change reports when it cannot be checked or applied, and which other changes then wait."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.changes.disks import OsStorage
from homelab.changes.manager import ChangeManager, hold_back_restarts
from homelab.changes.size import Size
from homelab.errors import Unreachable
from homelab.k3s_manager.drop_ins import DropInUpdater
from homelab.model import GIB, Action, Outcome, Plan, PreviousOs, Status, Verdict
from homelab.model.change import Approval, Change, Impact, VmEdit
from homelab.model.k3s_args import Flag
from homelab.model.settings import ZONE_LABEL, VmOption
from homelab.planning.specification.data_disk import OPTIONS
from homelab.state.records import agent_flags
from support import changes
from support.fake_shell import FakeShell, done
from unit.builders import (
    CONFIG,
    NOW,
    OTHER_UUID,
    agent_node,
    k3s_cluster,
    k3s_node,
    node_config,
    node_facts,
    node_plan,
    stopped,
    vm,
)
from unit.contexts import context

NAME = "k3s-vm-pve1"
NO_ROUTE = Unreachable("pve1", "no route", "Check the cable.")
TAGS = VmOption("tags", "gpu", "VM_OPTIONS")
BLOCK = node_config(options=(TAGS,), stated=((TAGS.source, "gpu"), ("VM_DISK_SIZE", "100G")), applied=())
SERVER = node_facts(Verdict.HEALTHY, vm({"scsi20": f"local-zfs:vm-107-disk-1,{OPTIONS},size=34G"}), config=BLOCK)

NEW_TAG = Change("VM_OPTIONS", "tags", "", "gpu", approval=Approval.ATTENDED, env_value_name=TAGS.source)
GROWTH = Change("VM_DISK_SIZE_1", "data disk", "34 GiB", "84 GiB", payload=84 * GIB, env_value_name="VM_DISK_SIZE")
MEMORY = Change("VM_MEMORY_1", "memory", "8 GiB", "4 GiB", Impact.VM_RESTART, payload=VmEdit({"memory": "4096"}))
FLAG = Change("K3S_SERVER_ARGS", "k3s flag", "", "--debug", Impact.K3S_RESTART)


def plan_with(*own):
    return Plan((node_plan(Action.KEEP, SERVER, changes=own),), k3s_cluster(k3s_node(NAME)))


@pytest.fixture
def run():
    """The context of a run whose reads of Proxmox fail."""
    pve = Mock(
        ["vm", "vm_config", "storages"], **{f"{read}.side_effect": NO_ROUTE for read in ("vm", "vm_config", "storages")}
    )
    return replace(context(pve), cluster_lock=Mock())


@pytest.mark.parametrize("change", [NEW_TAG, GROWTH], ids=lambda change: change.subject)
def test_change_that_cannot_be_checked_is_refused(run, change):
    ((_, checked),) = ChangeManager(run, Mock()).check(plan_with(change)).changes

    assert (checked.is_applicable, checked.error) == (False, NO_ROUTE.problem)


@pytest.mark.parametrize("change", [NEW_TAG, GROWTH], ids=lambda change: change.subject)
def test_change_that_fails_is_a_failure_of_its_vm(run, change):
    assert not ChangeManager(run, Mock()).apply(plan_with(change))
    assert run.result.outcomes == (Outcome.failed("pve1", NO_ROUTE.problem),)


def test_setting_without_a_way_to_apply_a_change_never_reports_it_as_done(run):
    with pytest.raises(NotImplementedError, match=r"Size cannot apply.*VM_MEMORY_1"):
        Size(run, Mock()).apply(plan_with(MEMORY))

    assert (run.pve.mock_calls, run.result.outcomes) == ([], ())


def test_expired_disk_is_kept_if_the_run_has_failed_on_its_vm(run):
    old = PreviousOs("local-zfs:vm-107-disk-5", "16G", NOW)
    failure = Outcome.failed("pve1", NO_ROUTE.problem)
    run.report.add([failure])

    ChangeManager(run, Mock()).apply(
        plan_with(Change("KEEP_OLD_DISK_DAYS", "old OS disk", old.volume, "", payload=old))
    )

    assert (run.pve.mock_calls, run.result.outcomes) == ([], (failure,))


def test_virtual_ip_that_is_refused_leaves_the_flags_and_the_restart_of_the_vm_for_later(run):
    taken = "192.0.2.10"
    run = replace(run, config=replace(CONFIG, k3s=changes.replace(CONFIG.k3s, virtual_ip=taken)))
    virtual_ip = Change("K3S_VIP", "virtual IP", "", taken, Impact.K3S_RESTART)

    assert not ChangeManager(run, Mock()).apply(plan_with(virtual_ip, FLAG, MEMORY))

    flags, failure, memory = run.result.outcomes
    assert (failure.status, failure.why) == (Status.FAILED, "the k3s node outside has that address")
    assert flags.what == f"K3S_SERVER_ARGS is not applied to {NAME} yet"
    assert memory.what == f"VM_MEMORY_1 is not applied to {NAME} yet"


@pytest.mark.parametrize("is_restarted", [True, False])
def test_agent_waits_for_the_new_server_flags_until_its_restart_succeeds(run, monkeypatch, is_restarted):
    monkeypatch.setattr(DropInUpdater, "apply_all", lambda _self, edits: is_restarted or not edits)
    k3s = Mock(**{"data_disks.ensure_mounted.return_value": FakeShell(lambda *_: done())})
    plan = plan_with(FLAG)._replace(k3s=k3s_cluster(agent_node(NAME)))
    uuid = SERVER.found.config.uuid
    agent_flags.record(run.journal, uuid, (Flag("egress-selector-mode", "pod"),))

    assert ChangeManager(run, k3s).apply(plan) is is_restarted
    assert (agent_flags.find(run.journal, uuid) is None) is is_restarted


def test_zone_is_set_with_a_warning_if_it_cannot_be_stored_in_the_vm(run):
    k3s = Mock(**{"guests.connect.side_effect": NO_ROUTE, "node_sync.set_values.return_value": ()})
    zone = Change("K3S_LABELS_1", "label", f"{ZONE_LABEL}=pve2", f"{ZONE_LABEL}=pve1")

    assert ChangeManager(run, k3s).apply(plan_with(zone))

    assert k3s.node_sync.set_values.call_args.args[1:] == ("label", [zone.new])
    (warning,) = run.report.warnings
    assert warning.startswith(f"{NAME} may return to its old zone when k3s restarts")


def test_rebuild_is_still_suggested_for_a_new_storage_that_cannot_be_checked(run):
    block = node_config(storage="tank", disk_storage="tank", stated=(("STORAGE", "tank"),), applied=())
    node = node_plan(Action.KEEP, SERVER._replace(config=block))

    (change,) = OsStorage(run, Mock()).compare(node, SERVER.found.config)

    assert change.cure.endswith(f" rebuild {NAME}")
    assert not change.notes


def test_size_of_a_vm_that_stays_off_is_not_changed(run):
    node = node_plan(Action.KEEP, stopped(config=node_config(memory_mib=4096)))

    ((_, change),) = Size(run, Mock()).find(Plan((node,), k3s_cluster()))

    assert (change.is_applicable, change.cure.endswith(f" restart {NAME}")) == (False, True)


def test_restart_is_not_suggested_for_a_vm_that_stays_off_while_another_stop_forbids_it(run):
    node = node_plan(Action.KEEP, stopped(config=node_config(memory_mib=4096)))

    ((_, change),) = Size(run, Mock()).find(Plan((node,), k3s_cluster(), others=(stopped(2, stopped_at=1.0),)))

    assert (change.is_applicable, change.cure) == (False, "Start the VM first, then run again.")


def test_restarts_wait_while_another_vm_is_stopped_on_purpose():
    other = stopped(2, {"smbios1": f"uuid={OTHER_UUID}"}, stopped_at=NOW)

    (node,) = hold_back_restarts(plan_with(NEW_TAG, FLAG, MEMORY)._replace(others=(other,))).nodes

    assert node.applicable_changes == (NEW_TAG,)
    assert all(change.cure.endswith(" start k3s-vm-pve2") for change in node.changes[1:])
