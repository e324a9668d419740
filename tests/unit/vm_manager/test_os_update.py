"""The result of package updates that need no reboot."""

import pytest

from homelab.model import Action, Status
from homelab.vm_manager.os_update import install_updates
from support.clock import START
from support.fake_shell import FakeShell, done
from unit.builders import vm
from unit.contexts import context
from unit.vm_manager.one_vm import TITLE, OneVm, fake_k3s, plan_for


@pytest.mark.parametrize(
    ("upgraded", "status", "what"),
    [(3, Status.CHANGED, "was updated"), (0, Status.OK, "has no package updates to install")],
)
def test_update_that_needs_no_reboot_is_recorded_and_leaves_the_vm_running(upgraded, status, what):
    def respond(line, _typed):
        if "/run/reboot-required" in line:
            return done(stderr="ls: cannot access '/run/reboot-required': No such file or directory", exit_code=2)
        return done("Hit:1 noble InRelease\n" if line.endswith("update") else f"{upgraded} upgraded, 0 newly installed")

    pve = OneVm(vm())
    shell = FakeShell(respond)

    outcome = install_updates(context(pve), fake_k3s(shell=shell), plan_for(vm(), Action.PATCH))

    assert (outcome.status, outcome.what) == (status, f"{TITLE} {what}")
    assert pve.record.updated_at == START
    assert not any("systemctl reboot" in line for line in shell.commands)
