"""Moving the host paths of pods to the data disk, and what prevents that."""

from unittest.mock import Mock

import pytest

from homelab.errors import NodeFailed
from homelab.guest.files.k3s_files import MAX_READ_ONLY_BYTES
from homelab.guest.storage.fstab import FSTAB, with_host_paths
from homelab.guest.storage.path_inspection import PathKind, explain_linked_paths
from homelab.guest.user_data.save import USER_DATA_DIR
from homelab.k3s_manager.data_disk.host_paths import (
    MAX_USAGE_PERCENT,
    MovedHostPaths,
    find_space_blockers,
    move_to_data_disk,
)
from homelab.k3s_manager.data_disk.migrate import DataMigrator
from support.fake_shell import FakeShell, done
from unit.k3s_manager.data_disk.machines import DISK_FSTAB, list_mounts, machine


@pytest.mark.parametrize(
    ("usage", "is_blocked"),
    [
        (f"1B-blocks Used\n100 {MAX_USAGE_PERCENT - 10}\n", False),
        (f"1B-blocks Used\n100 {MAX_USAGE_PERCENT - 9}\n", True),
        ("1B-blocks Used\n- -\n", True),
        ("", True),
    ],
)
def test_move_is_blocked_unless_the_disk_is_known_to_have_room(usage, is_blocked):
    blockers = list(find_space_blockers(FakeShell(lambda *_: done(usage)), needed_bytes=10))

    assert bool(blockers) == is_blocked


def test_outdated_directory_on_the_os_disk_is_not_copied_over_the_one_that_has_moved():
    mover = Mock()

    with pytest.raises(NodeFailed, match="/opt/app is not mounted at /opt/app, and may be newer"):
        move_to_data_disk(machine({"/opt/app/db": "outdated"}), mover, ["/opt/app"], already_moved=["/opt/app"])

    mover.move_host_paths.assert_not_called()


def test_nothing_is_moved_or_deleted_if_the_only_host_path_is_a_link_to_a_file():
    shell = machine({"/opt/real.conf": "settings"})
    shell.files.make_link("/opt/app.conf", "real.conf")
    mover = Mock()

    result = move_to_data_disk(shell, mover, ["/opt/app.conf"], already_moved=[])

    assert result == MovedHostPaths(on_data_disk=[], dismissed=["/opt/app.conf"])
    assert not any(" rm " in line for line in shell.commands)
    mover.move_host_paths.assert_not_called()


def test_move_fails_if_the_hourly_job_has_not_saved_the_fstab_for_a_new_os():
    shell = machine({FSTAB: with_host_paths(DISK_FSTAB, ["/opt/app"])}, {"flock": done()}, mounted=["/opt/app"])

    with pytest.raises(NodeFailed, match="a new OS would not mount the host paths"):
        move_to_data_disk(shell, Mock(), ["/opt/app"], already_moved=["/opt/app"])


def test_directory_moves_even_if_fstab_already_lists_it_and_a_missing_one_is_dismissed():
    fstab = with_host_paths(DISK_FSTAB, ["/opt/app"])
    shell = machine({FSTAB: fstab, f"{USER_DATA_DIR}/fstab": fstab, "/opt/app/db": "only copy"}, {"flock": done()})
    mover = Mock(DataMigrator)

    result = move_to_data_disk(shell, mover, ["/opt/app", "/opt/missing"], already_moved=[])

    assert result == MovedHostPaths(on_data_disk=["/opt/app"], dismissed=["/opt/missing"])
    mover.move_host_paths.assert_called_once_with(("/opt/app",), [])


def test_moved_directory_that_has_lost_its_mount_point_is_not_dismissed():
    with pytest.raises(NodeFailed, match="is not mounted at /opt/app"):
        move_to_data_disk(machine(), Mock(["wait_for_switch"]), ["/opt/app"], already_moved=["/opt/app"])


@pytest.mark.parametrize("mount_point", ["/opt", "/opt/app/photos"])
def test_directory_with_another_mount_above_or_inside_it_is_not_moved(mount_point):
    shell = machine({"/opt/app/db": "data", "/proc/mounts": f"{list_mounts()}/dev/sdc {mount_point} ext4 rw 0 0\n"})

    with pytest.raises(NodeFailed, match=f"data disk: {mount_point} is a separate mount point$"):
        move_to_data_disk(shell, Mock(["wait_for_switch"]), ["/opt/app"], already_moved=[])


@pytest.mark.parametrize(("linked", "is_blocked"), [("/opt/link/db", True), ("/opt/app/link/db", False)])
def test_path_behind_a_link_blocks_the_move_unless_the_link_moves_too(linked, is_blocked):
    findings = {"/opt/app": PathKind.DIRECTORY, linked: PathKind.BEHIND_LINK}

    assert any(explain_linked_paths(findings)) is is_blocked


def test_read_only_path_moves_only_if_it_is_worth_that_and_nothing_is_in_its_way():
    moving = ["/opt/config", "/opt/db", "/opt/model", "/srv"]
    texts = {
        FSTAB: with_host_paths(DISK_FSTAB, ["/srv/moved"]),
        f"{USER_DATA_DIR}/fstab": with_host_paths(DISK_FSTAB, moving),
        "/proc/mounts": f"{list_mounts('/srv/moved')}/dev/sdc /media/usb ext4 rw 0 0\n",
        **dict.fromkeys(("/opt/config/a", "/opt/db", "/opt/small", "/srv/moved/a", "/media/a"), "text"),
    }
    shell = machine(texts, {"flock": done()})
    shell.files.allocate("/opt/model", MAX_READ_ONLY_BYTES + 1)
    shell.files.make_folder("/opt/empty")
    shell.files.make_link("/opt/link", "config")
    read_only = ["/media", "/opt/config", "/opt/empty", "/opt/link", "/opt/missing", "/opt/model", "/opt/small", "/srv"]
    mover = Mock(DataMigrator)

    result = move_to_data_disk(shell, mover, ["/opt/db"], ["/srv/moved"], read_only)

    assert result.on_data_disk == moving
    mover.move_host_paths.assert_called_once_with(tuple(moving), ["/opt/db", "/opt/model"])
