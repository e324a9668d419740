"""Which failures before the rebuild of a single-disk VM show that its data cannot be moved, and which do not."""

import threading
from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.checked import CheckKilled, Failure
from homelab.errors import Blocked, InUse, NodeFailed, Problem
from homelab.health_checker.disruption_hazards.checkpoint import Checkpoint
from homelab.health_checker.risks import RiskAssessor
from homelab.k3s_manager.service.obstacles import UnsupportedInstallation
from homelab.model import GIB, Action, DataMigration, Guard
from homelab.model.settings import Operation, Request, VmRequest
from homelab.planning.specification.data_disk import uses_data_disk
from homelab.state import vm_notes
from homelab.vm_manager.rebuild import add_data_disk, single_disk
from support.fake_shell import done
from unit.builders import NODE, STORAGE, config, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, WITH_DATA_DISK, OneVm, fake_k3s, noted, plan_for, remove_hazards

FOUND = noted(vm(WITH_DATA_DISK), is_data_disk_new=True)


@pytest.fixture
def move(monkeypatch):
    """Replace the move of the data, on a VM that no hazard or guard applies to."""
    remove_hazards(monkeypatch)
    monkeypatch.setattr(RiskAssessor, "reasons_against_rebuilding", lambda *_, **__: ())
    monkeypatch.setattr(single_disk, "move_to_data_disk", Mock())
    return single_disk.move_to_data_disk


def prepare(pve, k3s, **changes):
    node = plan_for(FOUND, Action.REPLACE, data_migration=DataMigration.LIVE)
    return single_disk.SingleDiskMigrator(context(pve, **changes), k3s, threading.Lock()).prepare(node)[0]


def test_killed_check_does_not_count_as_an_unusable_os(move):
    k3s = fake_k3s()
    k3s.data_disks.ensure_mounted.side_effect = CheckKilled(NAME, Failure(["findmnt"], done(exit_code=137)))

    with pytest.raises(CheckKilled):
        prepare(OneVm(FOUND), k3s)

    move.assert_not_called()


def test_data_of_a_responsive_vm_is_not_moved_while_k3s_does_not_answer(monkeypatch, move):
    monkeypatch.setattr(single_disk, "BootingService", lambda *_: Mock(**{"read_log.return_value": ""}))
    outage = Problem("cannot reach k3s", "no route", "Start a server.")

    with pytest.raises(NodeFailed) as failure:
        prepare(OneVm(FOUND), fake_k3s(problem=outage))

    assert failure.value.problem == outage
    move.assert_not_called()


def test_rebuild_continues_if_k3s_fails_after_its_data_was_moved(capsys, move):
    pve = OneVm(FOUND)

    def move_and_fail(*_):
        vm_notes.save(pve, FOUND, pve.record._replace(is_data_disk_new=False))
        raise NodeFailed("k3s keeps crashing")

    move.side_effect = move_and_fail

    node = prepare(pve, fake_k3s())

    assert uses_data_disk(node.facts.found.config)
    assert node.facts.data_migration is DataMigration.LIVE
    assert "its data was moved, but a later step failed: k3s keeps crashing" in capsys.readouterr().err


def test_data_is_not_moved_if_the_started_os_shows_an_address_that_would_be_lost(monkeypatch, move):
    monkeypatch.setattr(single_disk, "find_address_obstacle", lambda *_: Problem("its address is static"))

    with pytest.raises(NodeFailed, match="its address is static"):
        prepare(OneVm(FOUND), fake_k3s())

    move.assert_not_called()


def test_vm_keeps_its_os_if_its_data_cannot_be_moved(move):
    move.side_effect = NodeFailed("rsync failed")

    with pytest.raises(NodeFailed, match="its k3s data cannot be preserved: rsync failed"):
        prepare(OneVm(FOUND), fake_k3s())


@pytest.mark.parametrize("force", [False, True])
def test_only_force_gives_up_data_that_a_rename_would_preserve(move, force):
    move.side_effect = UnsupportedInstallation("k3s runs as k3s-node.service")
    request = Request(vms={1: VmRequest(Operation.REBUILD, allow_data_loss=True, force=force)})

    with nullcontext() if force else pytest.raises(UnsupportedInstallation):
        node = prepare(OneVm(FOUND), fake_k3s(), config=config(NODE, request=request))
        assert node.facts.data_migration is DataMigration.DISCARD


def test_data_of_a_vm_that_has_changed_since_the_plan_is_not_moved(move):
    pve = OneVm(FOUND)
    pve.values["name"] = "database"

    with pytest.raises(InUse, match="it has changed since it was checked"):
        prepare(pve, fake_k3s())

    move.assert_not_called()


@pytest.mark.parametrize(
    ("owner", "check", "answer"),
    [
        (Checkpoint, "require", Blocked("cannot rebuild it", "etcd needs it")),
        (RiskAssessor, "reasons_against_rebuilding", (Guard("etcd needs it", ""),)),
    ],
    ids=["hazard", "guard"],
)
def test_data_is_not_moved_if_the_rebuild_has_become_unsafe(monkeypatch, move, owner, check, answer):
    monkeypatch.setattr(owner, check, Mock(side_effect=[answer]))

    with pytest.raises(NodeFailed, match="etcd needs it"):
        prepare(OneVm(FOUND), fake_k3s())

    move.assert_not_called()


@pytest.mark.parametrize(("free_gib", "why"), [(10, "are needed on local-zfs"), (101, "local-zfs")], ids=["data", "os"])
def test_data_is_not_moved_if_it_would_fill_the_storage(monkeypatch, move, free_gib, why):
    monkeypatch.setattr(add_data_disk, "measure_data_bytes", lambda *_: 76 * GIB)
    pve = OneVm(vm())
    pve.storages = lambda _node: [STORAGE._replace(kind="lvm", free_bytes=free_gib * GIB)]

    with pytest.raises(NodeFailed, match=why):
        prepare(pve, fake_k3s())

    move.assert_not_called()


@pytest.mark.parametrize(("operation", "is_refused"), [(Operation.RENEW, True), (Operation.REBUILD, False)])
def test_renewal_never_leaves_the_data_of_a_healthy_vm_behind(move, operation, is_refused):
    move.side_effect = NodeFailed("rsync failed")
    request = Request(vms={1: VmRequest(operation, allow_data_loss=True)})

    with pytest.raises(NodeFailed, match="cannot be preserved") if is_refused else nullcontext():
        prepare(OneVm(FOUND), fake_k3s(), config=config(NODE, request=request))


@pytest.mark.usefixtures("move")
def test_new_os_copies_the_data_of_an_unusable_os_only_if_it_can_attach_the_old_disk():
    k3s = fake_k3s()
    k3s.data_disks.ensure_mounted.side_effect = NodeFailed("cannot log in")
    pve = OneVm(FOUND)

    assert prepare(pve, k3s).facts.data_migration is DataMigration.FROM_OLD_DISK

    pve.values["hotplug"] = "0"
    with pytest.raises(NodeFailed, match="disk hotplug is disabled"):
        prepare(pve, k3s)


def test_server_that_etcd_needs_gets_no_data_disk(monkeypatch):
    monkeypatch.setattr(add_data_disk, "measure_data_bytes", lambda *_: GIB)
    monkeypatch.setattr(Checkpoint, "require", Mock(side_effect=Blocked("cannot stop k3s", "etcd needs it")))
    pve = OneVm(vm())

    with pytest.raises(Blocked):
        add_data_disk.move_to_data_disk(context(pve), fake_k3s(), plan_for(vm()))

    assert pve.values == vm().config.values
