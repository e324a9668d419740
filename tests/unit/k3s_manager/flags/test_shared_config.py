"""Reading the files that a server's settings refer to, which a new server needs too."""

from itertools import pairwise

import pytest

from homelab.errors import Refused, Undecided
from homelab.guest.files.k3s_files import MAX_DEPTH
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.flags.shared_config import FileReference, read_files
from support.fake_shell import FileShell, done


def read(shell, path):
    return read_files(K3sServer.on(shell), [FileReference((path,), "kube-apiserver-arg", is_needed=True)])


def test_chain_of_references_is_followed_only_to_the_maximum_depth():
    shell = FileShell()
    paths = [f"/etc/k3s/{number}.yaml" for number in range(MAX_DEPTH + 2)]
    for path, next_path in pairwise(paths):
        shell.files.provide(path, f"file: {next_path}\n".encode())

    files, missing = read(shell, paths[0])

    assert ([file.path for file in files], missing) == (paths[:MAX_DEPTH], ())


@pytest.mark.parametrize(
    ("program", "answer", "error", "why"),
    [
        ("cat", done("rul"), Refused, "the transfer was incomplete"),
        ("cat", done(stderr="cat: Input/output error", exit_code=1), Refused, "Input/output error"),
        ("stat", done(), Undecided, "stat returned no result for /etc/k3s/audit.yaml"),
    ],
    ids=["truncated", "unreadable", "no-answer"],
)
def test_file_that_is_not_read_completely_is_neither_copied_nor_taken_for_missing(program, answer, error, why):
    shell = FileShell(lambda line, _: answer if f" {program} " in line else None)
    shell.files.provide("/etc/k3s/audit.yaml", b"rules: []\n")

    with pytest.raises(error, match=why):
        read(shell, "/etc/k3s/audit.yaml")
