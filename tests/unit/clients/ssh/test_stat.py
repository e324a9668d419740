"""Asking another machine which paths exist, and what they are."""

import pytest

from homelab.clients.ssh.files import FileStat, stat_paths
from homelab.errors import Undecided
from support.fake_shell import FakeShell, FileShell, done

MISSING = "stat: cannot statx '/a': No such file or directory\n"


@pytest.mark.parametrize(("follows_links", "kind"), [(False, "symbolic link"), (True, "regular file")])
def test_existing_paths_are_described_and_missing_ones_are_left_out(follows_links, kind):
    shell = FileShell()
    shell.files.provide("/srv/a: b", b"text", mode=0o640)
    shell.files.make_link("/srv/link", "/srv/a: b")

    stats = stat_paths(shell, ["/srv/a: b", "/srv/link", "/srv/none"], follows_links=follows_links)

    assert stats.keys() == {"/srv/a: b", "/srv/link"}
    assert (stats["/srv/a: b"], stats["/srv/link"].kind) == (FileStat("640", 4, "regular file"), kind)


@pytest.mark.parametrize(
    ("answer", "why"),
    [
        (done(), "no result for /a"),
        (done(stderr=MISSING, exit_code=1), "no result"),
        (done(stderr=f"bash: /etc/motd.sh: No such file or directory\n{MISSING}", exit_code=1), "no result"),
        (done(stderr=f"{MISSING}stat: cannot statx '/b': Input/output error\n", exit_code=1), "Input/output error"),
    ],
    ids=["silence", "one-message-for-two-paths", "warning-of-the-login-shell", "damaged-disk"],
)
def test_path_is_missing_only_if_stat_says_so(answer, why):
    with pytest.raises(Undecided, match=why):
        stat_paths(FakeShell(lambda *_: answer), ["/a", "/b"])
