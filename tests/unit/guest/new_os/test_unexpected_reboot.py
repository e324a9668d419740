"""A VM that reboots on its own after its setup script."""

from unittest.mock import Mock

import pytest

from homelab.errors import ChangedIdentity, NodeFailed, Unreachable
from homelab.guest.new_os.provisioning import Provisioner
from homelab.guest.new_os.setup import OsSetup
from homelab.guest.system.os_update import BOOT_ID
from support.fake_shell import FileShell, done
from unit.builders import UUID, vm
from unit.contexts import context

FIRST_BOOT = done("0f2e8a31-6d7c-4b8e-9a51-3c2d1e0f9b8a\n")
SECOND_BOOT = done("77777777-6d7c-4b8e-9a51-3c2d1e0f9b8a\n")
REFUSED = Unreachable("SSH", "connection refused")
CHANGED_KEY = ChangedIdentity("the host key has changed")
JOIN_FAILED = NodeFailed("k3s did not start")


def after_setup(*boot_ids):
    """Return the provisioner of a VM whose setup has run, and that then gives these answers about its boot ID."""
    read_boot_id = Mock(side_effect=[FIRST_BOOT, *boot_ids])

    def respond(line, _typed):
        if BOOT_ID in line:
            return read_boot_id()
        if "is-system-running" in line:
            return done("running\n")
        return done("null") if "python3" in line else None

    run = context(None)
    setup = OsSetup(run, FileShell(respond), "vm")
    setup.run([])
    run.boot_checks[UUID] = setup.check_boot
    return Provisioner(run, Mock(), Mock())


@pytest.mark.parametrize("meanwhile", [REFUSED, done("")], ids=["refused", "cut-off"])
def test_reboot_is_named_as_the_cause_of_a_failure_once_the_vm_is_back(meanwhile):
    cause = after_setup(meanwhile, SECOND_BOOT).find_cause(vm(), JOIN_FAILED)

    assert cause.what == "vm rebooted unexpectedly"


@pytest.mark.parametrize("answers", [[REFUSED, FIRST_BOOT], [CHANGED_KEY]], ids=["same-boot", "unknown"])
def test_failure_keeps_its_own_error_unless_a_reboot_is_certain(answers):
    assert after_setup(*answers).find_cause(vm(), JOIN_FAILED) is JOIN_FAILED


def test_changed_host_key_is_not_taken_for_a_vm_that_is_booting():
    with pytest.raises(ChangedIdentity):
        after_setup(CHANGED_KEY, FIRST_BOOT).check_boot(vm())
