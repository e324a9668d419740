"""What single commands decide before they hand over to an operation or to another program."""

import signal
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from homelab import config
from homelab.cli.commands import ssh
from homelab.cli.commands.restore import command as restore
from homelab.context.lifecycle import locate_state_dir
from homelab.errors import UNAUTHORIZED, Refused
from homelab.main import main
from homelab.model import TAG, Resources, Verdict, VmRow
from homelab.model.settings import Via
from homelab.state import destroyed
from homelab.state.journal import Journal
from homelab.state.records.rollback_progress import ServerChoice, record_rollback_start
from support.clock import SteppingClock
from unit.builders import node_facts, vm
from unit.cli.commands.local_machine import ENV, env_file
from unit.contexts import context

__all__ = ["env_file"]


@pytest.fixture(autouse=True)
def connect(monkeypatch):
    """Stands for the connection to Proxmox. A test sets the context that it opens, or its error."""
    opened = MagicMock()
    monkeypatch.setattr("homelab.context.opened", opened)
    return opened


@pytest.fixture
def homelab(env_file, capsys):
    def run(*words):
        code = main(["--env", str(env_file), *words], clock=SteppingClock())
        return code, "".join(capsys.readouterr())

    return run


def test_delete_vm_refuses_a_name_that_several_vms_have(homelab, connect):
    rows = tuple(VmRow(100 + number, f"pve{number}", "old", tags=frozenset({TAG})) for number in (1, 2))
    pve = Mock(**{"resources.return_value": Resources(rows)})
    connect.return_value = nullcontext(context(pve))

    code, said = homelab("delete-vm", "old", "--yes")

    assert code == 2
    assert "nothing was deleted: several VMs are named old" in said
    assert " delete-vm pve1 101\n" in said
    assert " delete-vm pve2 102\n" in said
    assert [name for name, *_ in pve.method_calls] == ["resources"]


@pytest.mark.parametrize("status", [UNAUTHORIZED, 403])
def test_destroy_does_not_switch_to_ssh_if_the_users_own_token_is_refused(homelab, connect, status):
    connect.side_effect = Refused("Proxmox rejected the API token", "it has expired", status=status)

    code, said = homelab("destroy", "--yes", "pve1")

    assert (code, connect.call_count) == (1, 1)
    assert "it has expired" in said


def test_status_after_destroy_says_how_to_start_over_without_connecting(homelab, connect, env_file):
    state_dir = locate_state_dir(config.load(env_file, Via.AUTO))
    state_dir.mkdir(parents=True, exist_ok=True)
    destroyed.write_marker(state_dir)

    code, said = homelab("status")

    assert (code, connect.called) == (1, False)
    assert "`homelab destroy` has deleted the VMs of this setup" in said
    assert " init\n" in said


@pytest.mark.parametrize("key", ["PING_ULR", "PING_ADDRESS"], ids=["misspelled", "unknown"])
def test_notify_warns_about_a_key_that_it_ignores(homelab, env_file, key):
    env_file.write_text(f"{ENV}NOTIFY_URL=https://ntfy.example/home\n{key}=https://ping.example/home\n")

    code, said = homelab("notify")

    assert code == 0
    assert key in said.partition("warning: ")[2]
    assert "ping.example" not in said


def test_rollback_from_a_server_is_resumed_without_naming_the_server_again(homelab, connect, tmp_path, monkeypatch):
    journal = Journal(tmp_path / "journal.jsonl", SteppingClock())
    record_rollback_start(journal, Path("backup.tar"), "0a", [], 0, from_server=ServerChoice("k3s-vm-pve2"))
    connect.return_value = nullcontext(Mock(journal=journal))
    from_server = Mock(return_value=0)
    monkeypatch.setattr(restore.from_server, "run", from_server)
    monkeypatch.setattr(restore.rollback, "run", lambda *_: pytest.fail("a backup was loaded instead"))

    assert homelab("restore", "--rollback", "--yes")[0] == 0
    assert from_server.call_args.args[1] == "k3s-vm-pve2"


@pytest.mark.usefixtures("env_file")
@pytest.mark.parametrize(("exit_code", "expected"), [(130, 130), (-signal.SIGTERM, 143)])
def test_interrupted_demo_is_stopped_and_awaited(monkeypatch, exit_code, expected):
    demo = Mock(**{"wait.side_effect": [KeyboardInterrupt, exit_code]})
    monkeypatch.setattr("subprocess.Popen", lambda *_, **__: nullcontext(demo))

    assert main(["demo"]) == expected
    assert [name for name, *_ in demo.method_calls] == ["wait", "terminate", "wait"]


def test_ctrl_c_in_an_ssh_session_exits_with_130_and_no_advice_to_resume(homelab, monkeypatch):
    monkeypatch.setattr(ssh, "find_named_vm", lambda *_: node_facts(Verdict.HEALTHY, vm()))
    monkeypatch.setattr(ssh, "GuestAccess", Mock())
    monkeypatch.setattr(ssh, "read_host_key", Mock())
    monkeypatch.setattr(ssh.interactive, "run", Mock(side_effect=KeyboardInterrupt))

    assert homelab("ssh", "pve1") == (130, "")
