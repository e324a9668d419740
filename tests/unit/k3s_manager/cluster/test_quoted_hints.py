"""A path that a server reports stays one word when the user pastes a printed ssh command."""

import shlex

import pytest

from homelab.errors import Failed
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.tokens import read_tokens
from homelab.runtime.invocation import quote_for_ssh
from support.fake_shell import FakeShell, done

DATA_DIR = "/srv/Ann's k3s; $HOME"
FILE = f"{DATA_DIR}/server/agent-token"


def split_remotely(line):
    return shlex.split(" ".join(shlex.split(line)))


@pytest.mark.parametrize(
    "request_file",
    [lambda server: read_tokens(server, "", print, DATA_DIR), lambda server: server.run(["cat", FILE])],
    ids=["tokens", "any command"],
)
def test_hint_for_a_failed_command_names_the_same_file(request_file):
    with pytest.raises(Failed) as failed:
        request_file(K3sServer(FakeShell(lambda *_: done(stderr="Input/output error", exit_code=1)), "vm"))

    assert split_remotely(failed.value.cure.splitlines()[-1])[-1] == FILE


def test_quoted_word_survives_both_shells():
    assert split_remotely(f"ssh vm cat {quote_for_ssh(FILE)}")[-1] == FILE
