"""A setup script that hangs, is killed or cuts the connection."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.config.setup_scripts import SetupScript
from homelab.errors import ChangedIdentity, NodeFailed, Unreachable
from homelab.guest.new_os import script_runner, setup
from homelab.guest.new_os.script_runner import MAX_LINE_BYTES, TIME_LIMIT_S, ScriptOutput, ScriptRunner
from homelab.model.settings import ScriptSource
from homelab.report import Report
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.contexts import context

SCRIPT = SetupScript(ScriptSource("VM_SETUP_SCRIPT", Path("setup.sh")), b"true\n")
STOP = "sudo -n systemctl stop homelab-setup"


@pytest.fixture(autouse=True)
def _skip_uploads(monkeypatch):
    monkeypatch.setattr(script_runner, "put_private_file", Mock())
    monkeypatch.setattr(script_runner, "put_short_files", Mock())


def guest(*states):
    """A VM whose unit goes through these states or errors and stays in the last. It never records an exit code."""
    remaining = list(states)

    def respond(line, _typed):
        if "is-active" not in line:
            return done()
        state = remaining.pop(0) if len(remaining) > 1 else remaining[0]
        if isinstance(state, Exception):
            raise state
        return done(state)

    shell = FakeShell(respond)
    shell.stream = Mock()
    return shell


def test_script_that_ignores_its_time_limit_is_stopped():
    shell = guest("active")
    clock = SteppingClock()
    started_at = clock.now()

    with pytest.raises(NodeFailed, match="timed out"):
        ScriptRunner(shell, "vm", clock, Report()).run(SCRIPT)

    assert shell.commands[-1] == STOP
    assert clock.now() - started_at >= TIME_LIMIT_S


def test_script_that_ends_without_an_exit_code_has_failed():
    with pytest.raises(NodeFailed, match="was killed, or rebooted the VM"):
        ScriptRunner(guest("active", "inactive"), "vm", SteppingClock(), Report()).run(SCRIPT)


def test_earlier_script_is_awaited_while_it_restarts_sshd():
    shell = guest("active", Unreachable("SSH", "connection refused"), "active", "inactive")

    ScriptRunner(shell, "vm", SteppingClock(), Report()).wait_for_earlier_script()

    assert shell.commands == ["sudo -n systemctl is-active homelab-setup"] * 4


def test_changed_host_key_ends_the_wait_for_a_script():
    shell = guest("active", ChangedIdentity("the host key has changed"))

    with pytest.raises(ChangedIdentity):
        ScriptRunner(shell, "vm", SteppingClock(), Report()).run(SCRIPT)


def test_endless_line_is_reported_without_waiting_for_its_end():
    output = ScriptOutput("vm")

    output.add(b"." * MAX_LINE_BYTES + b"50%")

    assert output.describe_end().endswith("50%")


def test_script_is_not_started_while_a_disk_of_the_user_is_unmounted(monkeypatch):
    monkeypatch.setattr(setup, "mount_local_disks", lambda _shell: ["/srv/photos"])
    shell = guest("inactive")

    with pytest.raises(NodeFailed, match="/srv/photos cannot be mounted"):
        setup.OsSetup(context(None), shell, "vm").run([SCRIPT])

    assert shell.commands == []
