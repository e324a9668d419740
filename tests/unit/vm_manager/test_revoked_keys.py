"""A revoked SSH key is removed from each OS that a VM boots later, and no other key is."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from homelab.clients.ssh.private_keys import UsedKey
from homelab.errors import Refused, Unreachable
from homelab.model import KnownImage, PreviousOs, Status, public_keys
from homelab.model.settings import Request
from homelab.vm_manager import vm_keys
from support.fake_shell import FileShell, done
from unit.builders import CONFIG, vm
from unit.k3s_manager.backup.fake_nodes import context_with_state
from unit.vm_manager.one_vm import NEW_OS, OLD_OS, REBUILD, SWAPPED, OneVm, fake_k3s, noted, plan_for

OWN = "ssh-ed25519 AAAAown me@laptop"
ANNA = "ssh-ed25519 AAAAanna anna"
BEN = "ssh-ed25519 AAAAben added by hand"
SCHEDULE = "ssh-ed25519 AAAAcron homelab-schedule-0123abcd"
FILE = "/root/.ssh/authorized_keys"
OLD = (PreviousOs(OLD_OS, "50G", 1.0),)


class Home:
    """A VM that accepts every key, and a computer that logs in with OWN."""

    def __init__(self, state_dir, wanted=(), *, is_stated=True, is_unattended=False, **notes):
        found = noted(vm({**SWAPPED, "sshkeys": public_keys.encode([OWN])}), **notes)
        self.pve = OneVm(found)
        guest = CONFIG.guest._replace(public_keys="\n".join(wanted), are_keys_stated=is_stated)
        config = replace(CONFIG, guest=guest, request=Request(is_unattended=is_unattended))
        self.context = context_with_state(state_dir, self.pve, config=config)
        self.shell = FileShell(lambda line, _: done() if "python3" in line else None)
        self.shell.files.provide(FILE, f"{OWN}\n{ANNA}\n{BEN}\n{SCHEDULE}\n".encode())
        self.shell.find_used_key = lambda: UsedKey("ssh-ed25519", "AAAAown", None)
        self.k3s = fake_k3s(shell=self.shell)
        self.node = plan_for(found).facts

    def run(self):
        return list(vm_keys.remove_revoked_keys(self.context, self.k3s, self.node, self.pve.vm()))

    def list_removed(self):
        return public_keys.select_missing([OWN, ANNA, BEN, SCHEDULE], self.shell.files.read(FILE).decode().split("\n"))


@pytest.mark.parametrize(
    ("revoked", "clean_disk", "wanted", "removed"),
    [
        pytest.param({"AAAAanna"}, OLD_OS, (), [ANNA], id="after-an-undo"),
        pytest.param({"AAAAanna"}, NEW_OS, (), [], id="added-again-by-hand"),
        pytest.param({"AAAAanna"}, OLD_OS, (ANNA,), [], id="granted-again"),
        pytest.param({"AAAAown", "AAAAcron"}, "", (), [SCHEDULE], id="in-use"),
    ],
)
def test_revoked_key_is_removed_once_from_each_os(tmp_path, revoked, clean_disk, wanted, removed):
    home = Home(tmp_path, wanted, replaced_systems=OLD, revoked_keys=frozenset(revoked), revoked_on=clean_disk)

    assert [outcome.status for outcome in home.run()] == [Status.OK] * len(removed)

    assert home.list_removed() == removed
    home.k3s.guests.connect.side_effect = AssertionError("an idle run needs no login")
    assert home.run() == []


@pytest.mark.parametrize(
    ("is_stated", "image", "values", "removed"),
    [
        pytest.param(True, KnownImage("ab" * 32), {}, [ANNA], id="the-file-lists-every-key"),
        pytest.param(False, KnownImage("ab" * 32), {}, [], id="each-computer-has-its-own"),
        pytest.param(True, None, {}, [], id="another-tool-installed-the-os"),
        pytest.param(True, KnownImage("ab" * 32), {"cicustom": "user=a:snippets/b"}, [], id="a-snippet-has-the-keys"),
    ],
)
def test_undo_removes_the_keys_that_the_vm_has_lost_without_a_record(tmp_path, is_stated, image, values, removed):
    returning = (PreviousOs(NEW_OS, "50G", 1.0, image),)
    undo = REBUILD._replace(installs_new_os=False)
    home = Home(tmp_path, (OWN,), is_stated=is_stated, replaced_systems=returning, unfinished_rebuild=undo)
    home.pve.values |= {"ciuser": "root", **values}
    user_data = f"ssh_authorized_keys:\n  - {OWN}\n  - {ANNA}\n  - {SCHEDULE}\n"
    home.shell.files.provide("/var/lib/cloud/instances/1/user-data.txt", user_data.encode())

    home.run()

    assert home.list_removed() == removed


@pytest.mark.parametrize("obstacle", ["none", "host is off", "VM is locked"])
def test_key_of_a_vm_that_is_off_is_removed_by_the_next_run_and_then_forgotten(tmp_path, obstacle):
    home = Home(tmp_path)
    refusing = Mock(["vm_config"], vm_config=Mock(side_effect=Refused("cannot change the VM", "locked", status=500)))
    context = replace(home.context, pve=refusing) if obstacle == "VM is locked" else home.context
    for key in (SCHEDULE, ANNA):
        vm_keys.revoke_later(context, home.node._replace(vm=None) if obstacle == "host is off" else home.node, key)
    assert bool(home.pve.record.revoked_keys) is (obstacle == "none")

    home.run()

    assert (home.list_removed(), home.pve.record.revoked_keys) == ([ANNA, SCHEDULE], set())
    home.k3s.guests.connect.side_effect = AssertionError("an idle run needs no login")
    assert home.run() == []


@pytest.mark.parametrize(("is_unattended", "attempts"), [(False, 2), (True, 1)])
def test_failed_removal_is_a_warning_and_stays_due(tmp_path, is_unattended, attempts):
    home = Home(tmp_path, is_unattended=is_unattended, revoked_keys=frozenset({"AAAAanna"}))
    home.k3s.guests.connect.side_effect = Unreachable("SSH to the VM", "no route")

    outcomes = [*home.run(), *home.run()]

    assert [outcome.status for outcome in outcomes] == [Status.SKIPPED] * attempts
    assert (home.pve.record.revoked_keys, home.pve.record.revoked_on) == ({"AAAAanna"}, "")


def test_edit_remembers_a_removed_key_for_the_old_os_until_it_is_added_again(tmp_path, monkeypatch):
    monkeypatch.setattr(vm_keys, "keep_os_settings", lambda _: True)
    home = Home(tmp_path, replaced_systems=OLD)

    vm_keys.edit_keys(home.pve, home.pve.vm(), home.shell, removed=[ANNA])
    assert (home.pve.record.revoked_keys, home.pve.record.revoked_on) == ({"AAAAanna"}, NEW_OS)

    vm_keys.edit_keys(home.pve, home.pve.vm(), home.shell, added=[ANNA])
    assert home.pve.record.revoked_keys == set()
