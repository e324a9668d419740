"""The manual's setup script for an extra disk, with the real mkfs and blkid on an image file.

Only the commands that need a block device or root are replaced.
"""

import re
import shutil
import subprocess

import pytest

from support.manual import PAGES

(SCRIPT,) = re.findall(r"```bash\n(#!.*?)```", PAGES["src/homelab/help/hardware.md"], re.DOTALL)
PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
SIZE = 8 * 2**20
SUBSTITUTES = """
lsblk() { if [ "$2" = SIZE ]; then stat -c %s "$3"; else cat serials; fi; }
mountpoint() { [ -e mounted ]; }
mount() { grep " $1 " fstab >> mounted; }
systemctl() { :; }
"""

pytestmark = pytest.mark.skipif(
    not all(shutil.which(name, path=PATH) for name in ("mkfs.ext4", "blkid")), reason="needs e2fsprogs and util-linux"
)


@pytest.fixture
def vm(tmp_path):
    """A directory with the files that stand for a VM's empty disk, its list of disks and its fstab."""
    (tmp_path / "disk").write_bytes(bytes(SIZE))
    (tmp_path / "serials").write_text("os\ndata homelab-data\ndisk media\nother media2\n")
    (tmp_path / "fstab").touch()
    return tmp_path


def run(vm, script=SCRIPT):
    script = SUBSTITUTES + script.replace("/etc/fstab", "fstab").replace("/mnt/media", "media")
    return subprocess.run(["bash", "-c", script], cwd=vm, env={"PATH": PATH}, capture_output=True, text=True)


def test_empty_disk_is_formatted_and_mounted_once(vm):
    assert [run(vm).returncode, run(vm).returncode] == [0, 0]

    uuid = run(vm, "blkid -p -o value -s UUID disk").stdout.strip()
    (entry,) = (vm / "mounted").read_text().splitlines()
    assert entry.startswith(f"UUID={uuid} media ext4 nofail,")


@pytest.mark.parametrize("has_entry", [True, False])
def test_existing_file_system_is_mounted_unchanged(vm, has_entry):
    run(vm)
    before = (vm / "disk").read_bytes()
    (vm / "mounted").unlink()
    if not has_entry:
        (vm / "fstab").write_text("")

    assert run(vm).returncode == 0
    assert (vm / "disk").read_bytes() == before
    assert len((vm / "mounted").read_text().splitlines()) == 1


@pytest.mark.parametrize(
    ("offset", "data"), [(510, b"\x55\xaa"), (0, b"XFSB"), (SIZE - 1, b"x")], ids=["partitions", "damaged", "raw"]
)
def test_disk_with_any_other_data_is_left_alone(vm, offset, data):
    content = (bytes(offset) + data).ljust(SIZE, b"\0")
    (vm / "disk").write_bytes(content)

    done = run(vm)

    assert (done.returncode, done.stderr) == (1, "disk is neither empty nor ext4\n")
    assert (vm / "disk").read_bytes() == content
    assert (vm / "fstab").read_text() == ""


@pytest.mark.parametrize("serials", ["disk other\n", "disk media\nsecond media\n"])
def test_nothing_is_formatted_unless_exactly_one_disk_has_the_serial(vm, serials):
    (vm / "serials").write_text(serials)

    assert run(vm).returncode == 1
    assert (vm / "disk").read_bytes() == bytes(SIZE)
