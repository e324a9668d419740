"""Reading a VM's host key through its guest agent, and checking the machine that first presents one."""

import json
from pathlib import Path
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.host_keys import HostKey, KeyRefused, LoginRefused, PinnedKey
from homelab.errors import FORBIDDEN, ChangedIdentity, NodeFailed, Refused, Unreachable
from homelab.guest.access.login import GuestAccess, VmUnresponsive
from homelab.model import TAG_UNFINISHED, RecordedHostKey
from homelab.state.journal import Journal
from support.changes import replace
from support.clock import SteppingClock
from support.fake_shell import FakeShell, done
from unit.builders import GUEST, NODE, UUID, vm
from unit.contexts import context
from unit.operations.worlds import with_notes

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
    dry_run = context(pve, state_dir=tmp_path, clock=clock, shells=Mock(**{"guest.side_effect": open_shell}))
    return GuestAccess(replace(dry_run, journal=Journal(tmp_path / "journal.jsonl", dry_run.clock)))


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


NO_AGENT = Refused("GET agent", "QEMU guest agent is not running", status=500)
NOTES_REFUSED = Refused("PUT config", "cluster not ready - no quorum?", status=500)


def test_first_login_fails_if_the_notes_cannot_record_the_host_key(tmp_path):
    """The VM would still count as new, so another computer would accept any key for it."""
    guests = access(tmp_path, FORBIDDEN_READ)
    new_vm = vm({**STATIC, "tags": f"homelab;{TAG_UNFINISHED}"})
    guests.pve.vm_config.return_value = new_vm.config
    guests.pve.set_vm.side_effect = NOTES_REFUSED

    with pytest.raises(Refused, match="no quorum"):
        guests.connect_and_store_key(NODE, new_vm, 60)

    assert guests.keys.load(UUID) == ""


def test_later_login_succeeds_although_the_notes_cannot_record_the_host_key(tmp_path):
    guests = access(tmp_path, GUEST.public_keys)
    guests.pve.vm_config.return_value = vm(STATIC).config
    guests.pve.set_vm.side_effect = NOTES_REFUSED

    guests.connect_and_store_key(NODE, vm(STATIC), 60)

    guests.pve.set_vm.assert_called_once()
    assert guests.keys.load(UUID) == str(KEY)


def test_vms_without_a_uuid_do_not_share_a_login(tmp_path):
    guests = access(tmp_path, GUEST.public_keys, GUEST.public_keys)
    guests.connect(NODE, vm({**STATIC, "smbios1": ""}))

    guests.connect(NODE, vm({"ipconfig0": "ip=192.0.2.6/24", "smbios1": ""}, vmid=108))

    assert guests.shells.guest.call_args.args[0] == "192.0.2.6"


@pytest.mark.parametrize("stored_key", ["", str(KEY)], ids=["unknown", "known"])
def test_address_of_a_vm_is_trusted_only_if_its_host_key_is_known(tmp_path, monkeypatch, stored_key):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    guests = access(tmp_path)
    guests.keys.keep(UUID, stored_key)

    guests.trust_by_address(vm(STATIC), ["192.0.2.5"])

    trusted = "".join(path.read_text() for path in tmp_path.glob("state/**/*") if path.is_file())
    assert trusted == (f"192.0.2.5 {KEY}\n" if stored_key else "")


def test_changed_host_key_of_the_proxmox_node_ends_the_search_for_a_dhcp_address(tmp_path):
    guests = access(tmp_path)
    guests.keys.keep(UUID, str(KEY))
    guests.pve.jump_host.side_effect = ChangedIdentity("the host key of pve1 has changed")

    with pytest.raises(ChangedIdentity, match="pve1 has changed"):
        guests.connect(NODE, vm())

    guests.pve.agent_interfaces.assert_not_called()


def test_vm_that_cannot_be_tried_through_its_proxmox_node_does_not_count_as_unresponsive(tmp_path):
    guests = access(tmp_path)
    guests.pve.agent_interfaces.side_effect = NO_AGENT
    guests.pve.jump_host.side_effect = Unreachable("SSH to pve1", "connection refused")

    with pytest.raises(NodeFailed, match="cannot determine its address") as failed:
        guests.connect_and_store_key(NODE, vm(), 15)

    assert not isinstance(failed.value, VmUnresponsive)
    assert guests.hanging == {}


def test_refused_login_is_reported_with_its_own_cure_although_the_agent_knows_no_address(tmp_path):
    guests = access(tmp_path)
    guests.keys.keep(UUID, str(KEY))
    guests.pve.agent_interfaces.return_value = ()
    refused = LoginRefused("SSH", "the private key has a passphrase", "Add the key to the SSH agent.")
    guests.shells.guest.side_effect = [FakeShell(Mock(side_effect=refused))]

    with pytest.raises(NodeFailed, match="rejected the SSH login") as failed:
        guests.connect(NODE, vm())

    assert (failed.value.why, failed.value.cure) == (refused.why, refused.cure)


def test_vm_that_refuses_one_key_gets_the_hint_for_a_locked_one_first(tmp_path):
    guests = access(tmp_path)
    guests.keys.keep(UUID, str(KEY))
    guests.pve.agent_interfaces.return_value = ()
    refused = KeyRefused("SSH", "", "", user="root", public_key="old.pub", commands=(), untried_key_hint="Unlock it.")
    guests.shells.guest.side_effect = [FakeShell(Mock(side_effect=refused))]

    with pytest.raises(NodeFailed) as failed:
        guests.connect(NODE, vm())

    assert failed.value.cure.startswith("Unlock it.\n")


OLD_KEY = (Path(__file__).parents[3] / "data/somebody.pub").read_text().strip()
BOOTING = Refused("GET file-read", "QEMU guest agent is not running", status=500)


def restored_elsewhere(guests):
    """Return a VM whose notes have KEY, while this machine has stored another."""
    guests.keys.keep(UUID, str(HostKey.parse(OLD_KEY)))
    return with_notes(vm(STATIC, uptime_s=1), noted_key=RecordedHostKey(UUID, str(KEY)))


@pytest.mark.parametrize("stores_key", [False, True])
def test_key_in_the_notes_is_accepted_once_the_guest_agent_has_confirmed_it(tmp_path, stores_key):
    guests = access(tmp_path, BOOTING, BOOTING, GUEST.public_keys, BOOTING)
    restored = restored_elsewhere(guests)

    guests.connect_and_store_key(NODE, restored, 0) if stores_key else guests.connect(NODE, restored)

    assert PinnedKey((KEY,)) in guests.shells.guest.call_args.args
    assert (guests.keys.load(UUID) == str(KEY)) is stores_key


@pytest.mark.parametrize("answer", [FORBIDDEN_READ, BOOTING, OLD_KEY], ids=["forbidden", "silent", "contradicts"])
def test_notes_alone_do_not_overrule_a_stored_key(tmp_path, answer):
    guests = access(tmp_path, *[answer] * 1000)

    with pytest.raises(ChangedIdentity):
        guests.connect(NODE, restored_elsewhere(guests))
