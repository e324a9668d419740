"""Edits of authorized_keys, with the programs of this machine."""

import subprocess
import sys

import pytest

from homelab.clients.ssh import authorized_keys
from homelab.clients.ssh.shell import CommandResult

ANNA = "ssh-ed25519 AAAA+a/= anna"
BEN = "ssh-rsa AAAAb ben"


class LocalMachine:
    """Runs commands here, with a directory in place of /root."""

    where = "pve1"

    def __init__(self, home):
        self.home = home
        self.file = home / ".ssh/authorized_keys"

    def link_keys(self, text):
        (self.home / "shared").write_text(text)
        self.file.parent.mkdir()
        self.file.symlink_to(self.home / "shared")

    def run(self, command, *, stdin=None, timeout_s=30):
        words = [word.replace("/root", str(self.home)) for word in command]
        ended = subprocess.run(
            words, input=stdin, env={"LC_ALL": "C"}, capture_output=True, check=False, timeout=timeout_s
        )
        return CommandResult(ended.returncode, ended.stdout.decode(), ended.stderr.decode(), ended.stdout)


@pytest.fixture
def machine(tmp_path):
    return LocalMachine(tmp_path)


@pytest.mark.parametrize(
    ("before", "added"),
    [
        (f"{BEN}\n", f"{ANNA}\n"),
        (BEN, f"\n{ANNA}\n"),
        (f"# {ANNA}\n", f"{ANNA}\n"),
        (f'from="10.0.0.1" {ANNA} at work\r\n', ""),
    ],
)
def test_key_is_added_once_on_a_line_of_its_own(machine, before, added):
    machine.link_keys(before)

    assert authorized_keys.add_keys(machine, "root", [ANNA, ANNA, ""]) == bool(added)

    assert machine.file.is_symlink()
    assert machine.file.read_bytes().decode() == before + added


def test_missing_file_has_no_key_to_remove_and_is_created_for_a_new_one(machine):
    authorized_keys.remove_keys(machine, "root", [ANNA])
    authorized_keys.add_keys(machine, "root", [ANNA])

    assert machine.file.read_text() == f"{ANNA}\n"


@pytest.mark.skipif(sys.platform != "linux", reason="hosts and VMs have GNU sed")
def test_only_the_lines_of_the_removed_keys_go_and_the_link_stays(machine):
    kept = "# people\n\nssh-rsa AAAAbc longer\n"
    machine.link_keys(f"{ANNA}\n{kept}restrict {ANNA} again\nssh-rsa AAAAb")

    authorized_keys.remove_keys(machine, "root", [ANNA, BEN, "", "no key"])

    assert machine.file.is_symlink()
    assert machine.file.read_text() == kept
