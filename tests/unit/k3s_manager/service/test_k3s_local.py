"""Detecting k3s in a VM from its systemd units and files."""

from __future__ import annotations

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.errors import Misunderstood, NodeFailed
from homelab.k3s_manager.service import install
from support.fake_shell import FakeShell, done

SHOWN = "Id=k3s.service\nLoadState=not-found\nActiveState=inactive\n\n"
MISSING = done(stderr="cat: x: No such file or directory", exit_code=1)


def vm(answer: CommandResult) -> FakeShell:
    return FakeShell(lambda line, _: answer if line.startswith("systemctl") else MISSING)


def node(config: str, flags: str = "", unit: str = "k3s") -> FakeShell:
    """Build a node whose data is in /srv/k3s."""
    answers = {
        "systemctl show": f"Id={unit}.service\nLoadState=loaded\nActiveState=failed\n",
        "systemctl cat": f"[Service]\nExecStart=/usr/local/bin/k3s server {flags}\n",
        f"cat {install.CONFIG}": config,
        "cat /srv/k3s/server/db/etcd/name": "a-1234\n",
    }
    return FakeShell(lambda line, _: next((done(text) for part, text in answers.items() if part in line), MISSING))


@pytest.mark.parametrize(("config", "flags"), [("data-dir: /srv/k3s/", ""), ("", "--data-dir /srv/k3s")])
def test_server_is_inspected_in_its_own_data_directory(config: str, flags: str) -> None:
    found = install.inspect_k3s(node(config, flags), "a")

    assert (found.data_dir, found.etcd_name) == ("/srv/k3s", "a-1234")


@pytest.mark.parametrize(("config", "flags"), [("data-dir: /srv/k3s\na: b: c", ""), ("", "--data-dir '/srv/k3s")])
def test_server_with_unparsable_settings_is_not_mistaken_for_one_without_data(config: str, flags: str) -> None:
    with pytest.raises(Misunderstood, match="cannot parse"):
        install.inspect_k3s(node(config, flags), "a")


def test_agent_is_inspected_in_its_own_data_directory() -> None:
    assert install.inspect_k3s(node("data-dir: /srv/k3s", unit="k3s-agent"), "a").data_dir == "/srv/k3s"


def test_data_directory_is_found_although_the_unit_is_gone() -> None:
    answers = {"systemctl show": SHOWN, f"cat {install.CONFIG}": "data-dir: /srv/k3s"}
    shell = FakeShell(lambda line, _: next((done(text) for part, text in answers.items() if part in line), MISSING))

    found = install.inspect_k3s(shell, "a")

    assert (found.unit, found.data_dir) == ("", "/srv/k3s")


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
