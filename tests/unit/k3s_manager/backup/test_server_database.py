"""Reading, comparing and ranking the databases of etcd members."""

import json
from io import BytesIO
from types import SimpleNamespace

import pytest

from homelab.clients.ssh.shell import CommandResult
from homelab.errors import NodeFailed
from homelab.k3s_manager.backup import server_database
from homelab.k3s_manager.backup.server_database import describe_copy, rank_copies
from homelab.k3s_manager.nodes.etcd_member import METRICS_URL, LocalMember, compare_members
from homelab.planning.servers.restored_servers import find_majority
from homelab.state.records.rollback_progress import ServerCopy
from unit.k3s_manager.backup.fake_nodes import SERVER_DIR, FakeCluster

SAME = '{"hash": 7, "compact_revision": 3}'


def member(revision, *answers):
    """Return a member that gives these answers in turn when it is asked for the hash of the highest revision."""
    remaining = iter(answers)

    def run(argv, **_):
        if argv[-1] == METRICS_URL:
            return CommandResult(0, f"etcd_debugging_mvcc_current_revision {revision}\n", "")
        assert json.loads(argv[-2]) == {"revision": 1234567}
        return CommandResult(0, next(remaining, answers[-1]), "")

    return LocalMember(SimpleNamespace(run=run))


@pytest.mark.parametrize(
    ("revision", "answers", "agrees"),
    [
        (9, [SAME], True),
        (9, ["future revision", '{"hash": 8}', SAME], True),
        (9, ['{"hash": 8, "compact_revision": 3}'], False),
        (9, ['{"hash": 7, "compact_revision": 4}'], False),
        (9, ["{}", "[]", '{"hash": null}', SAME], None),
        ("NaN", [SAME], None),
    ],
)
def test_members_agree_only_with_equal_hashes_within_three_attempts(revision, answers, agrees):
    members = {"a": member("1.234567e+06", SAME), "b": member(revision, *answers)}

    hashes = compare_members(members, SimpleNamespace(sleep=lambda _: None))

    assert (hashes["a"] == hashes["b"] if "b" in hashes else None) is agrees


@pytest.mark.parametrize(
    ("fields", "order", "told"),
    [
        ({"revision": 1}, "ba", "revision 1, not restored"),
        ({"is_restored": True, "revision": 6}, "ba", "revision 6, restored"),
        ({"is_restored": True}, "ab", "revision unknown"),
        ({"is_foreign": True}, "a", "does not know"),
        ({"is_outvoted": True}, "a", "disagrees"),
        ({"has_database": False}, "a", "no etcd database"),
    ],
)
def test_unrestored_server_is_preferred_and_then_the_highest_revision(fields, order, told):
    copies = [ServerCopy("a", "v1", is_restored=True, revision=5), ServerCopy("b", "v1", **fields)]

    assert "".join(copy.name for copy in rank_copies(copies)) == order
    assert told in describe_copy(copies[1])


@pytest.mark.parametrize(
    ("revisions", "majority"), [((5, 5, 9), "ab"), ((5, 9, 9), "bc"), ((5, 7, 9), ""), ((5, 5, 5, 7, 9), "abc")]
)
def test_members_that_stay_ahead_do_not_hide_a_majority(revisions, majority):
    def member_at(own):
        return SimpleNamespace(read_revision=lambda: own, read_hash=lambda asked: str(asked) if asked <= own else None)

    members = dict(zip("abcde", map(member_at, revisions), strict=False))

    hashes = compare_members(members, SimpleNamespace(sleep=lambda _: None))

    assert find_majority(hashes, len(members)) == set(majority)


@pytest.mark.parametrize(("copied", "expected"), [("old", "old"), ("", "current"), (None, "current")])
def test_moved_database_is_read_even_if_its_token_could_not_be_copied(monkeypatch, copied, expected):
    monkeypatch.setattr(server_database, "find_old_database", lambda *_: "/moved")
    monkeypatch.setattr(server_database, "download", lambda *_: None)
    files = {"/moved/token": copied, "/k3s/server/token": "current"}
    server = SimpleNamespace(shell=None, data_dir="/k3s", k3s=SimpleNamespace(file=files.get))

    assert server_database.read_point(server, "v1", 0, BytesIO()).token.reveal() == expected


def test_database_without_its_token_is_refused(monkeypatch):
    server = FakeCluster(monkeypatch).add_server("s1")
    server.write(f"{SERVER_DIR}/token", "")

    with pytest.raises(NodeFailed, match="s1 lacks the token that decrypts its database"):
        server_database.read_point(server.session(), "v1", 0, BytesIO())
