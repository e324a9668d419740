"""How `init` ends if it cannot add to `.env`, or cannot check the file that it has written."""

from errno import EROFS
from unittest.mock import MagicMock, Mock

import pytest

from homelab.cli.commands.init import add_nodes, command
from homelab.cli.commands.init.command import NextStep, check_and_continue
from homelab.cli.commands.init.connection import FirstNodeConnector
from homelab.cli.commands.init.first_file import ChosenVms
from homelab.cli.common import App
from homelab.clients.proxmox.discovery import DiscoveredNodes, NodeFinder
from homelab.clients.ssh.host_keys import UnknownHostKey
from homelab.config import example
from homelab.context.prompts import Prompter
from homelab.errors import UNAUTHORIZED, Refused
from homelab.main import main
from homelab.model import ClusterStatus, ProxmoxHost
from homelab.model.settings import Via
from homelab.report import Report
from homelab.state import destroyed
from support.clock import SteppingClock
from unit.cli.commands.init.homes import Host, Proxmox
from unit.cli.commands.local_machine import ENV, env_file

__all__ = ["env_file"]


@pytest.fixture
def init(env_file, monkeypatch, capsys):
    """Run `init` for a cluster of these hosts, with --yes unless there are answers. Return its code and output."""

    def run(hosts, *words, answers=()):
        if answers:
            monkeypatch.setattr(Prompter, "can_prompt", True)
            monkeypatch.setattr(Prompter, "answer", Mock(side_effect=answers))
        pve = Proxmox(hosts)
        pve.has_root = lambda _node: True
        members = tuple(ProxmoxHost(name, pve.address_of(name), True, False) for name in pve.hosts)
        found = ({"pve1": Mock(uses_ssh=True)}, ClusterStatus(members, is_quorate=True), {})
        monkeypatch.setattr(NodeFinder, "find", lambda _finder, settings: DiscoveredNodes(settings, *found))
        monkeypatch.setattr(add_nodes.lifecycle, "create_ssh_pool", MagicMock())
        monkeypatch.setattr(add_nodes, "ProxmoxQueries", lambda *_: pve)
        code = main(["init", "--env", str(env_file), *([] if answers else ["--yes"]), *words], clock=SteppingClock())
        return code, "".join(capsys.readouterr())

    return run


def test_warnings_about_the_file_are_shown(init, env_file):
    env_file.write_text(f"{ENV}STORAGE_7=local\n")

    code, said = init([Host()])

    assert (code, "Nothing to add" in said) == (0, True)
    assert "NODE_7" in said.partition("warning: ")[2]


def test_file_is_unchanged_if_no_new_host_is_usable(init, env_file):
    code, said = init([Host(), Host(storages=())])

    assert (code, env_file.read_text()) == (1, ENV)
    assert "Skipping pve2" in said
    assert f"No changes were made to {env_file}." in said


def test_host_with_an_invalid_block_gets_no_further_vm(init, env_file):
    text = f"{ENV}NODE_2=pve1\nVM_NAME_2=not a name\n"
    env_file.write_text(text)

    code, said = init([Host()], "--vms-per-node", "3")

    assert (code, env_file.read_text()) == (0, text), said


def test_lines_are_printed_if_the_file_cannot_be_written(init, monkeypatch):
    monkeypatch.setattr(add_nodes.writer, "append", Mock(side_effect=OSError(EROFS, "Read-only file system")))

    code, said = init([Host(), Host()])

    assert code == 1
    assert "cannot be written: Read-only file system" in said
    assert "NODE_2=pve2" in said.partition("add these lines yourself:")[2]


@pytest.mark.parametrize(
    "error",
    [
        Refused("cannot list the cluster", "Permission check failed", status=403),
        Refused("cannot list the cluster", "the token has expired", status=UNAUTHORIZED),
        UnknownHostKey("cannot log in", "its host key is unknown", "Verify the key."),
    ],
    ids=["forbidden", "token-never-worked", "unknown-key"],
)
def test_named_machine_that_refuses_the_login_is_not_called_foreign_or_silent(init, env_file, monkeypatch, error):
    monkeypatch.setattr(FirstNodeConnector, "first_node", Mock(side_effect=error))

    code, said = init([Host(), Host()], "pve2")

    assert (code, env_file.read_text()) == (1, ENV)
    assert f"error: {error}" in said


@pytest.mark.parametrize("count", ["0", "many"])
def test_invalid_number_of_vms_is_a_usage_error(init, count):
    code, said = init([Host()], "--vms-per-node", count)

    assert (code, "argument --vms-per-node: expected " in said) == (2, True)


def test_ctrl_c_while_the_first_file_is_written_skips_the_checks(init, env_file, monkeypatch):
    def write_first_file(_args, prompts, _clock):
        prompts.questions.report.on_interrupt()
        env_file.write_text(ENV)
        return env_file, ChosenVms([], set(), "")

    env_file.unlink()
    monkeypatch.setattr(command, "write_first_file", write_first_file)
    monkeypatch.setattr(command.doctor, "check", lambda *_, **__: pytest.fail("doctor has run"))

    code, said = init([Host()])

    assert (code, "Wrote ~/.env." in said) == (130, True)


def test_file_that_turns_out_to_be_invalid_gets_no_next_step(env_file, capsys):
    env_file.write_text("PROXMOX_PORT=none\n")

    check_and_continue(App(Report(), SteppingClock(), env_file, Via.AUTO), env_file, NextStep("Next, create the VMs."))

    said = "".join(capsys.readouterr())
    assert ("PROXMOX_PORT" in said, "Fix these problems" in said, "Next, " in said) == (True, True, False)


def test_table_is_shown_again_after_a_change_and_can_still_be_declined(init, env_file):
    code, said = init([Host(), Host()], answers=["memory", "6G", "no"])

    assert (code, env_file.read_text()) == (1, ENV)
    assert [" 6 GiB" in line for line in said.splitlines() if line.split()[:1] == ["pve2"]] == [False, True], said


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_unfinished_copy_of_the_example_is_left_alone_with_the_steps_to_replace_it(init, env_file, encoding):
    env_file.write_text(example(), encoding)

    code, said = init([Host()], "192.168.4.11")

    assert (code, env_file.read_text(encoding)) == (1, example())
    assert f"mv {env_file} {env_file}." in said
    assert f"--env {env_file} init 192.168.4.11 --yes" in said


@pytest.mark.parametrize(
    ("lines", "is_destroyed"),
    [("", False), ("API_TOKEN=\nK3S_EXISTING_NODE_IP=192.168.4.5", False), ("API_TOKEN=", True)],
)
def test_file_that_is_used_over_ssh_needs_no_token(init, env_file, monkeypatch, lines, is_destroyed):
    env_file.write_text(f"NODE_1=pve1\nSTORAGE_1=local-lvm\n{lines}\n")
    monkeypatch.setattr(destroyed, "has_marker", Mock(side_effect=[is_destroyed, False]))

    code, said = init([Host()])

    assert (code, "Nothing to add" in said) == (0, True), said
