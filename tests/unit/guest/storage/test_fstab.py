"""The data disk's entries in /etc/fstab, including those that users and earlier versions wrote."""

import pytest

from homelab.errors import Refused
from homelab.guest.storage.fstab import (
    DATA_MOUNT,
    DIRECTORY_ENTRIES,
    has_disk_by_uuid,
    list_host_paths,
    user_mounts,
    with_data_directories,
    with_data_disk,
    with_host_paths,
    without_misplaced_host_paths,
)
from homelab.guest.storage.mounts import write_fstab
from support.fake_shell import FakeShell, done

IMAGE = "LABEL=cloudimg-rootfs\t/\t ext4\tdiscard,commit=30,errors=remount-ro\t0 1\n"
OLD = f"/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_homelab-data {DATA_MOUNT} ext4 nofail,private 0 2\n"
FOLDERS = "".join(f"{line}\n" for line in DIRECTORY_ENTRIES)
NEW = f"UUID=614e-87 {DATA_MOUNT} ext4 nofail,private,x-systemd.device-timeout=300s 0 2\n"


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (IMAGE, IMAGE + NEW),
        ("", NEW),
        (IMAGE.strip(), IMAGE + NEW),
        (IMAGE + OLD + FOLDERS, IMAGE + f"UUID=614e-87 {DATA_MOUNT} ext4 nofail,private 0 2\n" + FOLDERS),
        (IMAGE + NEW + FOLDERS, IMAGE + NEW + FOLDERS),
        (NEW.replace("614e-87", "another"), NEW),
        (
            f"\t/dev/sdb\t{DATA_MOUNT}\text4 noatime,nofail 0 2\n",
            f"\tUUID=614e-87\t{DATA_MOUNT}\text4 noatime,nofail 0 2\n",
        ),
        (f"# {OLD}", f"# {OLD}{NEW}"),
        (f"/dev/sdc {DATA_MOUNT}/own ext4 nofail 0 2\n", f"/dev/sdc {DATA_MOUNT}/own ext4 nofail 0 2\n{NEW}"),
    ],
    ids=["image", "empty", "no-newline", "1.0.0", "as-wanted", "other-disk", "own-options", "comment", "deeper"],
)
def test_data_disk_is_mounted_by_its_uuid_and_all_else_stays(before: str, after: str) -> None:
    assert with_data_disk(before, "614e-87") == after
    assert has_disk_by_uuid(after)
    assert has_disk_by_uuid(before) == ("UUID=" in before)


def test_directories_are_added_once() -> None:
    assert with_data_directories(IMAGE + NEW) == IMAGE + NEW + FOLDERS
    assert with_data_directories(IMAGE + NEW + FOLDERS) == IMAGE + NEW + FOLDERS


@pytest.mark.parametrize("path", ["/opt/my app", "/médias", "/.data", '/it\'s "[x]"', "/a\\040b", "/a\u00a0b", "/a #b"])
def test_host_path_with_an_awkward_name_is_read_back_and_written_once(path: str) -> None:
    text = with_host_paths(IMAGE + NEW, [path])

    assert list_host_paths(text) == (path,)
    assert len(text.splitlines()[-1].split(" ")) == 6
    assert with_host_paths(text, [path]) == text


@pytest.mark.parametrize("path", ["/mnt/my media", "/mnt/my media/films"])
def test_host_path_that_hides_a_mount_of_the_user_is_ignored_and_removed(path: str) -> None:
    right = with_host_paths(IMAGE + NEW + "//nas/a /mnt/my\\040media cifs nofail 0 0\n", ["/mnt/my media2"])
    wrong = with_host_paths(right, [path])

    assert wrong != right
    assert list_host_paths(wrong) == ("/mnt/my media2",)
    assert without_misplaced_host_paths(wrong) == right


def test_mount_that_homelab_commented_out_still_reserves_its_mount_point() -> None:
    text = IMAGE + "# //nas/a /mnt/a cifs nofail 0 0 # homelab: /sbin/mount.cifs is missing\n# nas:/b /mnt/b nfs\n"

    assert user_mounts(text) == []
    assert [line.place for line in user_mounts(text, with_disabled=True)] == ["/mnt/a"]


@pytest.mark.parametrize("printed", ["", "Welcome!\n600", "999"])
def test_fstab_is_not_written_if_its_mode_is_unknown(printed):
    """It may hold passwords."""
    shell = FakeShell(lambda *_: done(printed))

    with pytest.raises(Refused, match="cannot read the mode of /etc/fstab"):
        write_fstab(shell, IMAGE)

    assert shell.commands == ["sudo -n stat -L -c %a /etc/fstab"]
