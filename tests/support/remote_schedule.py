"""The settings of an owner whose schedule runs on me@nas, and a machine that gives prepared answers."""

import json
import os

import pytest

from homelab.clients.ssh.shell import CommandResult, SshPool
from homelab.config.env_file import is_known
from homelab.operations.remote_schedule import protocol
from homelab.runtime.invocation import version

NAME = "homelab-schedule-0123abcd"
OWN_KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIKtECoe2hUmUPLMVFNbayOgCaZgxGNRR5ANaTWzj3Xg8 me@laptop"
KEY = f"ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIGe1qvEztKjYWE8226mE6nqYyXkbDfeXLRE1WvIZvzas {NAME}"
STATE = protocol.RemoteState(version(), KEY, is_scheduled=True)
ENV = f"""\
API_TOKEN=root@pam!homelab=owners-secret
NODE_1=pve
STORAGE_1=local
SSH_PUBKEY_PATH=~/key.pub
SCHEDULE_ON=me@nas
SCHEDULE_PUBKEY="{KEY}"
"""


class PreparedShell:
    def __init__(self):
        self.answers = []

    def answer(self, stdout="", code=0, stderr=""):
        self.answers.append(CommandResult(code, stdout, stderr))

    def answer_state(self, now, **changes):
        self.answer(json.dumps(protocol.format_state(STATE._replace(**changes), now)))

    def connect(self):
        pass

    def stream(self, _words, write, **_options):
        result = self.answers.pop(0)
        write(result.stdout.encode())
        return result


@pytest.fixture(name="shell")
def shell_fixture(monkeypatch):
    shell = PreparedShell()
    monkeypatch.setattr(SshPool, "other", lambda *_: shell)
    return shell


@pytest.fixture(name="write_env")
def write_env_fixture(tmp_path, monkeypatch):
    """Return a function that writes the owner's `.env` with more lines, and returns its path."""
    for name in [name for name in os.environ if is_known(name) or name.startswith("XDG_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "key.pub").write_text(OWN_KEY)

    def write(*lines):
        (tmp_path / ".env").write_text(ENV + "\n".join(lines))
        return tmp_path / ".env"

    return write
