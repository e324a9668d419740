"""Detecting k3s in a VM from its systemd units and files."""

from __future__ import annotations

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.errors import NodeFailed
from homelab.k3s_manager.service import install
from support.fake_shell import FakeShell, done

SHOWN = "Id=k3s.service\nLoadState=not-found\nActiveState=inactive\n\n"


def vm(answer: CommandResult) -> FakeShell:
    missing = done(stderr="cat: x: No such file or directory", exit_code=1)
    return FakeShell(lambda line, _: answer if line.startswith("systemctl") else missing)


def test_login_banner_is_not_mistaken_for_a_unit() -> None:
    said = f"Welcome\n\n{SHOWN}Id=k3s-agent.service\nLoadState=loaded\nActiveState=failed\n"

    found = install.inspect_k3s(vm(done(said)), "a")

    assert (found.unit, found.state, found.is_running) == ("k3s-agent", "failed", False)


@pytest.mark.parametrize(
    ("stderr", "why"),
    [("Failed to connect to bus\n", "Failed to connect to bus"), ("", "systemctl exited with code 1")],
)
def test_systemd_that_does_not_answer_is_not_mistaken_for_a_vm_without_k3s(stderr: str, why: str) -> None:
    with pytest.raises(NodeFailed) as error:
        install.inspect_k3s(vm(done(stderr=stderr, exit_code=1)), "a")

    assert error.value.why == why
