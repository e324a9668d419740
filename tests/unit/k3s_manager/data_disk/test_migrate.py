"""Failures while the data of a running VM moves to its data disk."""

from unittest.mock import Mock

import pytest

from homelab.clients.ssh.checked import CheckFailed
from homelab.errors import NodeFailed, Unreachable
from homelab.k3s_manager.data_disk.migrate import MAX_UNRESPONSIVE_S, DataMigrator, measure_used_bytes
from homelab.k3s_manager.service.stop import KILLALL
from homelab.model import GIB
from homelab.planning.specification.data_disk import MOUNTED_DIRS
from support.clock import START, SteppingClock
from support.fake_shell import FakeShell, done
from unit.k3s_manager.data_disk.machines import machine

RUNS_K3S = {"LoadState": done("Id=k3s.service\nLoadState=loaded\nActiveState=active\n")}


def migrator(shell, clock=None):
    return DataMigrator(shell, "VM", clock or SteppingClock(), lambda _: None)


@pytest.mark.parametrize("printed", ["", "Welcome to Ubuntu\n4096\t/var/lib/rancher\n"], ids=["nothing", "banner"])
def test_size_that_du_does_not_print_clearly_is_not_guessed(printed):
    with pytest.raises(NodeFailed, match="cannot measure the size of the k3s data: du printed"):
        measure_used_bytes(FakeShell(lambda *_: done(printed)))


def test_nothing_is_copied_if_the_pods_could_not_be_stopped():
    shell = machine(answers=RUNS_K3S)

    with pytest.raises(NodeFailed, match=f"{KILLALL}, which is needed to stop the pods, is missing"):
        migrator(shell).move(GIB)

    assert not any("systemd-run" in line for line in shell.commands)


def test_job_that_cannot_be_started_is_reported_with_the_message_of_systemd():
    shell = FakeShell(lambda line, _: done(stderr="Access denied", exit_code=1) if "systemd-run" in line else done())

    with pytest.raises(NodeFailed, match="cannot move the k3s data: Access denied; the data was left in place"):
        migrator(shell).run_all(["true"], GIB)


def test_vm_whose_systemd_gives_no_answer_is_not_reported_as_unresponsive():
    clock = SteppingClock()
    shell = FakeShell(lambda *_: done(stderr="Failed to connect to bus", exit_code=1))

    with pytest.raises(CheckFailed, match="Failed to connect to bus"):
        migrator(shell, clock).wait_for_switch()

    assert clock.now() >= START + MAX_UNRESPONSIVE_S


def test_lost_connection_does_not_end_the_wait_for_k3s():
    read_state = Mock(side_effect=[Unreachable("SSH to the VM"), done("active\n")])
    shell = machine({KILLALL: ""}, {**RUNS_K3S, "is-active k3s": read_state}, mounted=MOUNTED_DIRS)

    migrator(shell).move(GIB)

    assert read_state.call_count == 2
