"""Reading a VM's host key through its guest agent, and checking the machine that first presents one."""

import json
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.host_keys import HostKey, PinnedKey
from homelab.errors import FORBIDDEN, ChangedIdentity, NodeFailed, Refused
from homelab.guest.access.login import GuestAccess
from homelab.model import TAG_UNFINISHED
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import GUEST, NODE, vm
from unit.contexts import context

KEY = HostKey.parse(GUEST.public_keys)
STATIC = {"ipconfig0": "ip=192.0.2.5/24"}
FORBIDDEN_READ = Refused("GET file-read", "permission denied", status=FORBIDDEN)


def access(tmp_path, *agent_answers, clock=None, known_hosts=(), mac="bc:24:11:00:01:07"):
    """The machine at the VM's address presents KEY, and has this MAC address."""

    def open_shell(host, port, _user, trust, *_, **_options):
        def respond(*_):
            trust.check(host, port, KEY)
            return done(json.dumps([{"ifname": "eth0", "address": mac, "addr_info": []}]))

        shell = FakeShell(respond)
        shell.known_keys = lambda: known_hosts
        return shell

    pve = Mock(**{"agent_file_read.side_effect": agent_answers})
    return GuestAccess(context(pve, state_dir=tmp_path, clock=clock, shells=Mock(**{"guest.side_effect": open_shell})))


def test_half_written_host_key_is_read_again(tmp_path):
    guests = access(tmp_path, "", "ssh-ed25519 AAAA", GUEST.public_keys)

    guests.connect(NODE, vm(STATIC))

    assert PinnedKey((KEY,)) in guests.shells.guest.call_args.args


def test_token_that_may_not_read_files_does_not_wait_for_the_agent(tmp_path):
    clock = SteppingClock()
    started_at = clock.now()
    guests = access(tmp_path, FORBIDDEN_READ, clock=clock)

    with pytest.raises(NodeFailed, match=r"cannot verify its SSH host key.*permission denied"):
        guests.connect(NODE, vm(STATIC))

    assert clock.now() - started_at < 1


def test_key_in_known_hosts_is_used_if_the_agent_does_not_return_one(tmp_path):
    guests = access(tmp_path, FORBIDDEN_READ, known_hosts=[KEY])

    guests.connect(NODE, vm(STATIC))

    assert PinnedKey((KEY,)) in guests.shells.guest.call_args.args


def test_changed_identity_of_proxmox_is_not_hidden_by_a_key_from_elsewhere(tmp_path):
    guests = access(tmp_path, ChangedIdentity("the certificate has changed"), known_hosts=[KEY])

    with pytest.raises(ChangedIdentity, match="the certificate has changed"):
        guests.connect(NODE, vm(STATIC))


def test_key_of_another_machine_at_the_address_of_a_new_vm_is_not_stored(tmp_path):
    guests = access(tmp_path, FORBIDDEN_READ, mac="bc:24:11:ff:ff:ff")
    new_vm = vm({**STATIC, "tags": f"homelab;{TAG_UNFINISHED}"})

    with pytest.raises(NodeFailed, match="another machine is using its address"):
        guests.connect_and_store_key(NODE, new_vm, 60)

    assert not list(tmp_path.iterdir())
    guests.pve.set_vm.assert_not_called()
