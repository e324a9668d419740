"""Only a database that has never held a cluster is set aside for another attempt to create one."""

import pytest

from homelab.errors import HomelabError
from homelab.k3s_manager.membership import failed_creation
from homelab.k3s_manager.membership.failed_creation import set_unused_database_aside
from support.fake_shell import FileShell, done
from unit.builders import vm

DATA_DIR = "/var/lib/rancher/k3s"
DATABASE = f"{DATA_DIR}/server/db/etcd/member/snap/db"
EMPTY = b"members cluster"


def machine(database: bytes | None, *, when_stopped: bytes | None = None, is_readable: bool = True) -> FileShell:
    def respond(line: str, _: bytes):
        if "disable --now" in line and when_stopped:
            shell.files.provide(DATABASE, when_stopped)
        if "grep" in line and not is_readable:
            return done(stderr="grep: Input/output error", exit_code=2)
        return done() if "systemctl" in line else None

    shell = FileShell(respond)
    shell.files.provide("/proc/mounts")
    shell.files.provide(f"{DATA_DIR}/server/db/etcd/member/wal/0.wal", b"log")
    if database is not None:
        shell.files.provide(DATABASE, database)
    return shell


def set_aside(shell: FileShell, tags: str = "homelab") -> str:
    return set_unused_database_aside(shell, vm({"tags": tags}).config, DATA_DIR, "now")


def test_database_without_a_cluster_is_moved_and_not_deleted() -> None:
    shell = machine(EMPTY)

    path = set_aside(shell)

    assert shell.files.read(f"{path}/etcd/member/snap/db") == EMPTY
    assert not shell.files.exists(f"{DATA_DIR}/server/db")


@pytest.mark.parametrize(
    ("database", "tags", "is_restored"),
    [
        (b"/bootstrap/0123456789ab", "homelab", False),
        (b"/registry/minions/k3s-vm-pve1", "homelab", False),
        (None, "homelab", False),
        (EMPTY, "homelab;homelab-server", False),
        (EMPTY, "homelab", True),
    ],
    ids=["bootstrap-data", "node", "only-a-log", "damaged-member", "restored-vm"],
)
def test_server_that_may_hold_a_cluster_is_not_touched(
    monkeypatch: pytest.MonkeyPatch, database: bytes | None, tags: str, is_restored: bool
) -> None:
    monkeypatch.setattr(failed_creation, "has_restored_data_disk", lambda _: is_restored)
    shell = machine(database)

    assert set_aside(shell, tags) == ""
    assert not [line for line in shell.commands if "systemctl" in line or " mv " in line]


def test_database_that_gets_its_data_while_k3s_stops_is_kept() -> None:
    shell = machine(EMPTY, when_stopped=b"/bootstrap/0123456789ab")

    assert (set_aside(shell), shell.files.exists(DATABASE)) == ("", True)


def test_database_that_cannot_be_read_is_kept() -> None:
    shell = machine(EMPTY, is_readable=False)

    with pytest.raises(HomelabError):
        set_aside(shell)

    assert shell.files.exists(DATABASE)
