"""When a VM counts as back from its downtime, and what is cleaned up then."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed, Problem, Unreachable, UnusableDisk
from homelab.k3s_manager.data_disk.check import DamagedDisk
from homelab.k3s_manager.service import known_errors, watched
from homelab.k3s_manager.service.readiness import NotReady
from homelab.model.downtime import Downtime
from homelab.state.journal import CORDONED, is_cordoned_by_us
from homelab.vm_manager.power import downtime
from homelab.vm_manager.power.downtime import VmDowntime
from support.clock import START
from support.fake_shell import FakeShell, done
from unit.builders import NODE, UUID, vm
from unit.contexts import context
from unit.vm_manager.one_vm import OneVm, fake_k3s, noted


def test_ready_node_is_not_back_until_it_sends_a_heartbeat():
    run = context(OneVm(vm()))
    k3s = fake_k3s()
    k3s.servers.is_silent.side_effect = lambda _name: run.clock.now() < START + 2

    VmDowntime(run, k3s, NODE, vm()).wait_until_back()

    assert run.clock.now() >= START + 2


def test_damaged_server_is_not_told_to_rejoin_a_cluster_that_does_not_answer(monkeypatch):
    damage = NotReady(Problem("its etcd data is damaged", cure="Join it again."), known_errors.DAMAGED_ETCD)
    monkeypatch.setattr(downtime, "wait_until_ready", Mock(side_effect=damage))
    k3s = fake_k3s()
    k3s.servers.nodes.side_effect = Unreachable("k3s", "no route")

    with pytest.raises(NodeFailed, match="k3s cannot start: its etcd data is damaged") as failure:
        VmDowntime(context(OneVm(vm())), k3s, NODE, vm()).wait_until_back()

    assert failure.value.cure.startswith("If other k3s servers are off, start them")
    assert "Join it again." not in failure.value.cure


@pytest.mark.parametrize(
    ("mount_error", "raised"),
    [(UnusableDisk("damaged"), UnusableDisk), (Unreachable("VM", "no route"), NotReady), (None, NotReady)],
)
def test_unusable_data_disk_explains_a_node_that_does_not_come_back(monkeypatch, mount_error, raised):
    monkeypatch.setattr(downtime, "wait_until_ready", Mock(side_effect=NotReady(Problem("timed out"), None)))
    monkeypatch.setattr(downtime.BootingService, "has_responded", True)
    k3s = fake_k3s()
    k3s.data_disks.mount_disk.side_effect = mount_error

    with pytest.raises(raised):
        VmDowntime(context(OneVm(vm())), k3s, NODE, vm()).wait_until_back()


@pytest.mark.parametrize(
    ("error", "minutes", "attempts"), [(DamagedDisk("damaged"), 1, 1), (UnusableDisk("busy"), 8, 2)]
)
def test_only_a_damaged_data_disk_ends_the_wait_at_the_first_login(monkeypatch, error, minutes, attempts):
    shell = FakeShell(lambda *_: done("ActiveState=inactive\n"))
    monkeypatch.setattr(watched.GuestAccess, "connect_once", lambda *_: shell)
    monkeypatch.setattr(watched.install, "read_unit_states", lambda *_: {"k3s": "inactive"})
    monkeypatch.setattr(watched.install, "read_vm_time", lambda *_: "@0")
    run = context(OneVm(vm()))
    k3s = fake_k3s()
    k3s.servers.is_silent.return_value = True
    k3s.data_disks.mount_disk.side_effect = error

    with pytest.raises(type(error)):
        VmDowntime(run, k3s, NODE, vm()).wait_until_back()

    assert ((run.clock.now() - START) // 60, k3s.data_disks.mount_disk.call_count) == (minutes, attempts)


def test_vm_that_accepts_no_login_is_not_asked_about_its_data_disk(monkeypatch):
    monkeypatch.setattr(downtime, "wait_until_ready", Mock(side_effect=NotReady(Problem("timed out"), None)))
    monkeypatch.setattr(downtime, "is_agent_silent", lambda *_: False)
    k3s = fake_k3s()
    k3s.data_disks.mount_disk.side_effect = UnusableDisk("damaged")

    with pytest.raises(NotReady):
        VmDowntime(context(OneVm(vm())), k3s, NODE, vm()).wait_until_back()


def test_cordon_of_an_earlier_run_is_forgotten_when_the_downtime_ends():
    found = noted(vm(), downtime=Downtime(START, owns_cordon=True))
    pve = OneVm(found)
    run = context(pve)
    run.journal.note(CORDONED, uuid=UUID)
    assert is_cordoned_by_us(run.journal, UUID)

    VmDowntime(run, fake_k3s(), NODE, found).end()

    assert not is_cordoned_by_us(run.journal, UUID)
    assert pve.record.downtime is None
