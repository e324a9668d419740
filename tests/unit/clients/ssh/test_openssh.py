"""How the OpenSSH client is started, for a session and for reading ssh_config."""

import os
import pwd
import signal
import subprocess
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.clients.ssh import interactive
from homelab.clients.ssh.connect import SshTarget
from homelab.clients.ssh.host_keys import HostKey
from homelab.clients.ssh.openssh import query_ssh_config
from homelab.errors import Unreachable

KEY = HostKey("ssh-ed25519", "AAAA1111")
VM = SshTarget("192.0.2.5")


@pytest.fixture
def ssh(tmp_path, monkeypatch):
    """Stands in for the program, on a machine where `tmp_path` is the user's home directory."""
    run = Mock(return_value=subprocess.CompletedProcess([], 0))
    monkeypatch.setattr(subprocess, "run", run)
    monkeypatch.setattr(pwd, "getpwuid", lambda _uid: Mock(pw_dir=str(tmp_path)))
    return run


@pytest.mark.parametrize(
    ("machine", "options"),
    [
        (VM, []),
        (
            SshTarget("192.0.2.5", 2222, "ann", key_path=Path("/keys/100%")),
            ["-oUser=ann", "-oPort=2222", '-oIdentityFile="/keys/100%%"'],
        ),
    ],
)
def test_session_leaves_to_ssh_config_whatever_is_not_configured(ssh, tmp_path, machine, options):
    interactive.run(machine, KEY, [], tmp_path)

    (argv,) = ssh.call_args.args
    assert [word for word in argv if word.startswith(("-F", "-oUser=", "-oPort=", "-oIdentityFile="))] == options


@pytest.mark.parametrize(("terminals", "gets_terminal"), [({0, 1}, True), ({0}, False), ({1}, False)])
def test_remote_command_gets_a_terminal_unless_it_is_part_of_a_pipe(
    ssh, tmp_path, monkeypatch, terminals, gets_terminal
):
    monkeypatch.setattr(os, "isatty", lambda descriptor: descriptor in terminals)

    interactive.run(VM, KEY, ["top"], tmp_path)

    assert ("-t" in ssh.call_args.args[0]) is gets_terminal


def test_session_of_a_background_job_keeps_ignoring_ctrl_c(ssh, tmp_path):
    inherited = []

    def run(argv, **_options):
        inherited.append(signal.getsignal(signal.SIGINT))
        return subprocess.CompletedProcess(argv, 0)

    ssh.side_effect = run
    previous = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        interactive.run(VM, KEY, [], tmp_path)
    finally:
        signal.signal(signal.SIGINT, previous)

    assert inherited == [signal.SIG_IGN]


def test_ssh_config_that_hangs_is_reported(ssh, tmp_path):
    ssh.side_effect = subprocess.TimeoutExpired("ssh", 30)

    with pytest.raises(Unreachable, match="did not finish reading its configuration within 30s") as failed:
        query_ssh_config("pve1", 22, "root", tmp_path)

    assert "Match exec" in failed.value.cure


def test_user_without_an_account_is_warned_that_ssh_config_is_not_used(tmp_path, monkeypatch, caplog):
    """A container that is started with `--user` has such a user."""
    monkeypatch.setattr(pwd, "getpwuid", Mock(side_effect=KeyError))
    (tmp_path / ".ssh").mkdir()
    (tmp_path / ".ssh/config").touch()

    assert query_ssh_config("pve1", 22, "root", tmp_path) == {}
    assert caplog.messages == [f"{tmp_path}/.ssh/config is not used: this user is not in /etc/passwd"]
