"""The VMs get the SSH key with which `init` has logged in, wherever that key is kept."""

import subprocess
from types import SimpleNamespace

import paramiko
import pytest

from homelab.cli.commands.init.ssh_key import NEEDS_KEY_FILE, choose_key
from homelab.clients.ssh.private_keys import find_login_keys, identify_used_key
from homelab.config import load_without_file
from homelab.errors import NodeFailed
from homelab.vm_manager.preflight.host import check_keys, check_login


@pytest.fixture(autouse=True)
def keys(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    (tmp_path / ".ssh").mkdir()
    return tmp_path / ".ssh"


def make_key(path):
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(path)], check=True, timeout=60)
    return paramiko.PKey.from_path(path)


def choose(key, key_files, directory, *, has_vms=False, **environment):
    used = identify_used_key(key.asbytes(), key_files)
    first = SimpleNamespace(root=SimpleNamespace(find_used_key=lambda: used))
    choice = choose_key(first, load_without_file(environment)[0], directory, has_vms=has_vms)
    choice.write_public_file()
    return {setting.key: setting.value for setting in choice.block}, choice.notes


@pytest.mark.parametrize(
    ("name", "deleted", "is_in_ssh_config", "written", "needs_file"),
    [
        ("id_ed25519", [], True, [], False),
        ("id_ed25519", [".pub"], True, ["SSH_KEY_PATH", "SSH_PUBKEY_PATH"], False),
        ("my lab", [], True, ["SSH_KEY_PATH"], False),
        ("my lab", [".pub"], True, ["SSH_KEY_PATH", "SSH_PUBKEY_PATH"], False),
        ("added.to.agent", [], False, ["SSH_KEY_PATH"], False),
        ("vault", [""], False, ["SSH_KEY_PATH"], True),
        ("vault", ["", ".pub"], False, ["SSH_KEY_PATH"], True),
    ],
)
def test_written_settings_give_the_vms_that_key(keys, name, deleted, is_in_ssh_config, written, needs_file):
    key = make_key(keys / name)
    for suffix in deleted:
        (keys / f"{name}{suffix}").unlink()

    values, notes = choose(key, [keys / name] if is_in_ssh_config else [], keys.parent)

    settings = load_without_file(values)[0]
    assert list(values) == written
    assert key.get_base64() in settings.guest.public_keys.split()
    assert (NEEDS_KEY_FILE in notes) is needs_file
    assert (key.get_base64() in find_login_keys("ubuntu", None, settings.ssh.key_path).public) is not needs_file


def test_key_with_a_passphrase_gets_the_advice_for_the_schedule(keys):
    key = make_key(keys / "id_ed25519")
    subprocess.run(["ssh-keygen", "-qp", "-N", "secret", "-f", str(keys / "id_ed25519")], check=True, timeout=60)

    assert choose(key, [keys / "id_ed25519"], keys) == ({}, (NEEDS_KEY_FILE,))


@pytest.mark.parametrize(("has_vms", "values"), [(False, {"SSH_KEY_PATH": "~/.ssh/lab"}), (True, {})])
def test_default_key_is_kept_only_for_vms_that_may_depend_on_it(keys, has_vms, values):
    make_key(keys / "id_ed25519")

    assert choose(make_key(keys / "lab"), [keys / "lab"], keys, has_vms=has_vms)[0] == values


def test_key_from_the_environment_is_not_written_twice(keys):
    key = make_key(keys / "lab")
    (keys / "lab.pub").unlink()

    assert list(choose(key, [keys / "lab"], keys, SSH_KEY_PATH=str(keys / "lab"))[0]) == ["SSH_PUBKEY_PATH"]


def test_without_a_login_the_hint_names_the_setting():
    with pytest.raises(NodeFailed) as refused:
        check_keys("pve1", load_without_file({})[0].guest, None)

    assert "SSH_KEY_PATH" in refused.value.cure


@pytest.mark.parametrize("name", ["id_ed25519", "work"])
def test_no_hint_appends_to_the_public_half_of_a_key_pair(keys, name):
    make_key(keys / name)
    make_key(keys / "lab")
    guest = load_without_file({"SSH_PUBKEY_PATH": str(keys / f"{name}.pub")})[0].guest

    with pytest.raises(NodeFailed) as refused:
        check_login("pve1", guest, find_login_keys("ubuntu", None, keys / "lab"))

    assert ">>" not in refused.value.cure
    assert "SSH_KEY_PATH" in refused.value.cure
