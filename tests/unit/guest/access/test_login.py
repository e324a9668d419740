"""Reading a VM's host key through its guest agent, and checking the machine that first presents one."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.host_keys import HostKey
from homelab.errors import FORBIDDEN, ChangedIdentity, NodeFailed, Refused, TimedOut
from homelab.guest.access import login
from homelab.guest.access.login import GuestAccess
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import GUEST, vm
from unit.contexts import context

KEY = HostKey.parse(GUEST.public_keys)


def access(tmp_path, *agent_answers, clock=None):
    pve = Mock(**{"agent_file_read.side_effect": agent_answers})
    return GuestAccess(context(pve, state_dir=tmp_path, clock=clock))


def test_half_written_host_key_is_read_again(tmp_path):
    guests = access(tmp_path, "", "ssh-ed25519 AAAA", GUEST.public_keys)

    assert guests._read_key_via_agent(vm(), 60, lambda: None) == KEY


def test_token_that_may_not_read_files_does_not_wait_for_the_agent(tmp_path):
    clock = SteppingClock()
    started_at = clock.now()
    guests = access(tmp_path, Refused("GET file-read", "permission denied", status=FORBIDDEN), clock=clock)

    with pytest.raises(TimedOut, match="permission denied"):
        guests._read_key_via_agent(vm(), 60, lambda: None)

    assert clock.now() - started_at < 1


def test_changed_identity_of_proxmox_is_not_hidden_by_a_key_from_elsewhere(tmp_path):
    with pytest.raises(ChangedIdentity):
        access(tmp_path, ChangedIdentity("the certificate has changed"))._read_key_via_agent(vm(), 60, lambda: KEY)


def test_key_of_another_machine_at_the_address_of_a_new_vm_is_not_stored(tmp_path, monkeypatch):
    monkeypatch.setattr(login, "parse_interfaces", lambda _listing: [SimpleNamespace(mac="bc:24:11:ff:ff:ff")])
    guests = access(tmp_path)

    with pytest.raises(NodeFailed, match="another machine is using its address"):
        guests._query_address(vm(), FakeShell(lambda *_: done()), SimpleNamespace(learned=KEY), stores_key=True)

    assert not list(tmp_path.iterdir())
    guests.pve.set_vm.assert_not_called()
