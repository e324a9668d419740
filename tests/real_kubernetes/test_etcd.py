"""homelab compares, copies and diagnoses three members of real etcd."""

from __future__ import annotations

import hashlib
import shutil
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from homelab.k3s_manager.backup.server_database import download_as_snapshot
from homelab.k3s_manager.membership.rejoin import find_damage
from homelab.k3s_manager.nodes.etcd_member import compare_members
from homelab.planning.servers.restored_servers import find_majority
from real_kubernetes.etcd_cluster import ADDRESSES, Member, create_certificates
from real_kubernetes.waiting import wait_for

pytestmark = [
    pytest.mark.usefixtures("programs"),
    pytest.mark.skipif(not shutil.which("etcdutl"), reason="etcd 3.5 or later is not in PATH"),
]

CLOCK: Any = SimpleNamespace(sleep=time.sleep, now=time.time)
UID = "5f0c1c7e-93b4-4d6a-8a52-0e7d41c2b9aa"
OTHER_UID = UID[::-1]
PAGE = 4096
DATABASE = "member/snap/db"
WAL = "member/wal/*.wal"
DAMAGES = {
    "database-emptied": (DATABASE, lambda _: b""),
    "database-cut": (DATABASE, lambda data: data[: 3 * PAGE]),
    "database-one-page": (DATABASE, lambda data: data[:PAGE]),
    "database-zeroed": (DATABASE, lambda data: bytes(len(data))),
    "database-pages-zeroed": (DATABASE, lambda data: data[: 2 * PAGE].ljust(len(data), b"\0")),
    "database-value-changed": (DATABASE, lambda data: data.replace(UID.encode(), OTHER_UID.encode())),
    "wal-emptied": (WAL, lambda _: b""),
    "wal-halved": (WAL, lambda data: data[: len(data.rstrip(b"\0")) // 2]),
    "wal-value-changed": (WAL, lambda data: data.replace(UID.encode(), OTHER_UID.encode())),
    "wal-overwritten": (WAL, lambda data: b"x" * PAGE + data[PAGE:]),
}


@pytest.fixture
def members(tmp_path: Path) -> Iterator[list[Member]]:
    create_certificates(tmp_path / "tls")
    cluster = [Member(name, tmp_path / name, tmp_path / "tls") for name in ADDRESSES]
    try:
        for member in cluster:
            member.start()
        cluster[0].write("base", 60, UID)
        for member in cluster:
            member.read_all()
        yield cluster
    finally:
        for member in cluster:
            member.stop()
            shutil.rmtree(member.etcd_dir, ignore_errors=True)  # etcd reserves 128 MB


def compare(members: list[Member]) -> dict[str, str]:
    return compare_members({member.name: member.local for member in members}, CLOCK)


def list_agreeing(members: list[Member]) -> list[str]:
    return sorted(find_majority(compare(members), len(members)))


def damage(member: Member, kind: str) -> None:
    pattern, change = DAMAGES[kind]
    member.stop(signal.SIGTERM)
    file = max(member.etcd_dir.glob(pattern))
    file.write_bytes(change(file.read_bytes()))


def test_members_agree_when_idle_and_during_writes_and_compactions(members: list[Member]) -> None:
    assert list_agreeing(members) == ["a", "b", "c"]

    with ThreadPoolExecutor(1) as pool:
        for _ in range(5):
            agreeing = pool.submit(list_agreeing, members)
            members[0].write("lease", 20)
            members[0].compact()
            while not agreeing.done():
                members[1].write("lease", 5)
            assert agreeing.result() == ["a", "b", "c"]


def test_member_that_serves_other_data_is_outvoted(members: list[Member]) -> None:
    a, _, c = members
    damage(c, "database-value-changed")
    a.compact()  # etcd's own check skips peers with another compacted revision
    c.start()
    a.write("later", 3)
    assert c.read_all()["kvs"] != a.read_all()["kvs"]

    hashes = compare(members)

    assert hashes["a"] == hashes["b"] != hashes["c"]


def test_restored_pair_agrees_without_the_member_that_is_ahead(members: list[Member], tmp_path: Path) -> None:
    a, b, c = members
    for member in (a, b):
        member.stop(signal.SIGTERM)
        shutil.copytree(member.etcd_dir / "member", tmp_path / f"copy-{member.name}")
        member.start()
        member.read_all()
    c.write("current", 50)
    for member in members:
        member.stop()
    for member in (a, b):
        shutil.rmtree(member.etcd_dir / "member")
        shutil.move(tmp_path / f"copy-{member.name}", member.etcd_dir / "member")
        member.start()
    a.write("stale", 3)
    c.start()
    wait_for(lambda: (c.local.read_revision() or 0) > 100)

    assert list_agreeing(members) == ["a", "b"]


def test_member_reports_its_revision_and_contents_without_a_quorum(members: list[Member]) -> None:
    a, b, c = members
    revision = int(c.read_all()["header"]["revision"])
    c.stop(signal.SIGTERM)
    assert list_agreeing(members) == ["a", "b"]
    assert (c.local.read_revision(), c.local.read_hash(revision), a.local.read_hash(revision + 1)) == (None,) * 3
    a.stop()
    b.stop()

    c.start()

    wait_for(c.local.read_revision, revision)
    assert c.local.has_data()
    assert (c.local.contains_any(OTHER_UID, UID), c.local.contains_any(OTHER_UID)) == (True, False)
    assert find_damage(c.local.shell, CLOCK) == ""


def test_database_of_a_killed_member_is_a_snapshot_for_a_new_cluster(members: list[Member], tmp_path: Path) -> None:
    a, b, c = members
    c.compact()  # this also flushes the database
    data = c.read_all()["kvs"]
    for member in members:
        member.stop()
    snapshot = tmp_path / "snapshot"
    altered = tmp_path / "altered"

    with snapshot.open("wb") as file:
        digest = download_as_snapshot(c.local.shell, str(c.database), file.write)

    assert digest == hashlib.sha256(snapshot.read_bytes()).hexdigest()
    altered.write_bytes(snapshot.read_bytes().replace(UID.encode(), OTHER_UID.encode()))
    assert "expected sha256" in c.load_snapshot(altered).stderr
    loaded = c.load_snapshot(snapshot)
    assert loaded.returncode == 0, loaded.stderr
    c.start("--force-new-cluster")  # k3s adds this to the first start
    c.read_all()
    a.join(c)
    b.join(c)
    assert [member.read_all()["kvs"] for member in members] == [data] * 3
    a.write("new", 5)
    assert list_agreeing(members) == ["a", "b", "c"]


@pytest.mark.parametrize("kind", DAMAGES)
def test_damage_is_recognized_in_the_log(members: list[Member], kind: str) -> None:
    member = members[2]
    damage(member, kind)

    member.start()

    wait_for(member.has_exited)
    assert find_damage(member.local.shell, CLOCK), member.log.read_text()[-5000:]
