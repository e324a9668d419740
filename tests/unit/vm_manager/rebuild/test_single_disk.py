"""Which failures before the rebuild of a single-disk VM show that its data cannot be moved, and which do not."""

import threading
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.checked import CheckKilled, Failure
from homelab.errors import NodeFailed, Problem
from homelab.health_checker.risks import RiskAssessor
from homelab.model import Action, DataMigration
from homelab.planning.specification.data_disk import is_in_use
from homelab.state import vm_notes
from homelab.vm_manager.rebuild import single_disk
from support.fake_shell import done
from unit.builders import vm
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


def prepare(pve, k3s):
    node = plan_for(FOUND, Action.REPLACE, data_migration=DataMigration.LIVE)
    return single_disk.SingleDiskMigrator(context(pve), k3s, threading.Lock()).prepare(node)[0]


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

    assert is_in_use(node.facts.found.config)
    assert node.facts.data_migration is DataMigration.LIVE
    assert "its data was moved, but a later step failed: k3s keeps crashing" in capsys.readouterr().err
