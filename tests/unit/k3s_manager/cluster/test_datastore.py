"""A datastore that was not saved or downloaded completely never passes for a backup."""

import errno
import os

import pytest

from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster import datastore
from support.fake_shell import FakeShell, done


class Server(FakeShell):
    """Every file that is streamed from it has the same content."""

    def stream(self, _command, write, **_options):
        write(b"content")


def test_snapshot_that_is_reported_as_saved_but_is_missing_is_not_replaced_by_an_older_one():
    leftover = f"{datastore.TEMPORARY_PREFIX}-server-1700000000"
    server = Server(lambda line, _: done(f"{leftover}\n" if " ls " in line else ""))
    chunks = []

    with pytest.raises(NodeFailed, match="has no new snapshot in /snapshots"):
        datastore.fetch_etcd(server, {"etcd-snapshot-dir": "/snapshots"}, chunks.append)

    assert chunks == []


@pytest.mark.parametrize(
    ("result", "reason"),
    [
        (done(stderr="Traceback:\nsqlite3.OperationalError: disk is full", exit_code=1), "disk is full"),
        (done("Page 7: never used\n"), "Page 7: never used"),
    ],
    ids=["failed", "damaged"],
)
def test_bad_copy_of_the_sqlite_database_is_deleted_instead_of_downloaded(result, reason):
    server = Server(lambda line, _: result if "python3" in line else done())
    chunks = []

    with pytest.raises(NodeFailed, match="cannot copy the k3s SQLite database") as failed:
        datastore.fetch_sqlite(server, {}, chunks.append)

    assert failed.value.why.endswith(reason)
    assert chunks == []
    assert server.commands[-1].startswith("sudo -n rm -f /var/lib/rancher/k3s/server/backup-by-homelab.db ")


def test_full_disk_during_a_download_is_blamed_on_this_machine():
    def write(_chunk):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with pytest.raises(NodeFailed, match="No space left on device") as failed:
        datastore.download(Server(lambda *_: done()), "/snapshot", write)

    assert "on this machine" in failed.value.cure
