"""Reboots and shutdowns in which the guest does not cooperate."""

from unittest.mock import Mock

import pytest

from homelab.errors import Refused, Undecided
from homelab.vm_manager.power import switch
from support.fake_shell import FakeShell, done
from unit.builders import NODE, OTHER_UUID, UUID, agent_node, vm
from unit.contexts import context
from unit.vm_manager.one_vm import NAME, TITLE, OneVm, fake_k3s


@pytest.mark.parametrize("is_ready", [True, False])
def test_reboot_goes_ahead_if_pods_cannot_be_stopped_which_matters_only_on_a_ready_node(capsys, is_ready):
    boot_ids = [UUID]

    def respond(line, _typed):
        if line.endswith("systemctl reboot"):
            boot_ids.append(OTHER_UUID)
        return done(stderr="Failed to connect to bus", exit_code=1) if "systemctl show" in line else done(boot_ids[-1])

    k3s = fake_k3s(agent_node(NAME, is_ready=is_ready), shell=FakeShell(respond))

    assert switch.reboot(context(None), k3s, NODE, vm()) == UUID
    assert boot_ids == [UUID, OTHER_UUID]
    assert ("cannot stop its pods first" in capsys.readouterr().err) is is_ready


def shut_down_without_agent(pve, power_off):
    """Shut down a VM that answers `systemctl poweroff` with this function, and return the warnings."""
    pve.agent_interfaces = Mock(side_effect=Refused("agent", "QEMU guest agent is not running", status=500))
    shell = FakeShell(lambda line, _: power_off() if line.endswith("systemctl poweroff") else done())
    run = context(pve)
    switch.shut_down(run, fake_k3s(shell=shell), NODE, vm())
    return run.report.warnings


def test_shutdown_that_closes_the_connection_is_not_requested_again():
    pve = OneVm(vm())
    pve.request_shutdown = Mock()

    def power_off():
        pve.power_off("poweroff")
        raise Undecided(NAME, "the connection was closed")

    assert shut_down_without_agent(pve, power_off) == ()
    assert pve.events == ["poweroff"]
    pve.request_shutdown.assert_not_called()


def test_guest_that_accepts_the_shutdown_but_stays_on_is_forced_off():
    pve = OneVm(vm())

    (warning,) = shut_down_without_agent(pve, done)

    assert warning.startswith(f"{TITLE} did not shut down within")
    assert pve.events == ["stop"]
