"""Moving the database of a server aside, wherever its owner has mounted a disk."""

import pytest

from homelab.k3s_manager.service.server_data import move_database_aside
from pvelab.shell.files import FileSystem
from support.fake_shell import FileShell, done

DB = "/k3s/server/db"


@pytest.mark.parametrize(
    ("mount_point", "remaining"),
    [(DB, []), (f"{DB}/etcd", [f"{DB}/etcd"]), (f"{DB}/etcd/member", [f"{DB}/etcd", f"{DB}/etcd/member"])],
)
def test_disk_of_the_database_is_emptied_and_stays_mounted(mount_point, remaining):
    answers = {"/proc/mounts": done(f"/dev/sdc {mount_point} ext4 rw 0 0\n"), "sync -f": done()}
    shell = FileShell(lambda line, _: next((answer for text, answer in answers.items() if text in line), None))
    shell.files.make_folder(mount_point, parents=True)
    shell.files.mount(mount_point, FileSystem(lambda: 0.0))
    shell.files.provide(f"{DB}/etcd/member/wal/0", b"writes")
    shell.files.provide(f"{DB}.part/stale", b"of a copy that was interrupted")

    old = move_database_aside(shell, "vm", "noon", "/k3s")

    assert (shell.files.names(old), shell.files.read(f"{old}/etcd/member/wal/0")) == (["etcd"], b"writes")
    assert (shell.files.below(DB), shell.files.mount_at(mount_point) is not None) == (remaining, True)
