"""One drive of a backup is unpacked into a scratch image on a host, which then reads files from it."""

import re
import shlex
import subprocess
import tarfile
from io import BytesIO

import pytest

from lab.lab_clients import api
from pvelab.lab import GIB
from pvelab.proxmox.commands.image_readers import MOUNT_LINE
from pvelab.proxmox.rules import power
from pvelab.shell.command_line import Given, Terminal, run
from pvelab.shell.contents import Hole
from real.lines import NAME, fresh_vm

IMAGE = "/var/lib/vz/dump/scratch.raw"
VOLUME = "local-lvm:vm-999999999-homelab-scratch"
DEVICE = "/dev/pve/vm-999999999-homelab-scratch"
SCRIPT = b"vma extract\n"
UNIT = "systemd-run --unit=unpack --collect --quiet --wait --pipe --property=RuntimeDirectory=unpack"
EXACT = "--numeric-owner --xattrs '--xattrs-include=*'"
PACK = f"{EXACT} --sparse --format=posix -cf - ."
USED_BYTES = 512 << 20


@pytest.fixture
def backup(lab):
    """The volume ID of an archive on pve1, which takes about 20 seconds to unpack."""
    fresh_vm(lab, "9")
    lab.shell(NAME, "mkfs.ext4 -q /dev/sdb && echo '/dev/sdb /mnt ext4 defaults' >> /etc/fstab && mount /mnt")
    lab.shell(NAME, "mkdir -p /mnt/v/app /mnt/v/empty")
    lab.shell(NAME, "chmod 750 /mnt/v/app && ln -s /etc/hostname /mnt/v/app/link && ln -s /etc /mnt/out")
    vmid = lab.look(lambda world: next(iter(world.vms)))

    guest = lab.as_admin(find_guest)

    def fill(world):
        files = guest.files
        files.provide("/mnt/v/app/albums/one\n.jpg", b"precious" * 200, mode=0o640, owner="postgres")
        files.provide("/mnt/v/app/sparse", Hole(50 * GIB, 4096), owner="4711")
        next(
            one for one in world.volumes["pve1", "local-lvm"].values() if one.size_bytes == GIB
        ).used_bytes = USED_BYTES

    lab.look(fill)
    lab.shell("pve1", f"vzdump {vmid} --storage local --compress zstd")
    lab.look(lambda world: setattr(world.timings, "import_s", 20))
    return lab.shell("pve1", "pvesm list local --content backup").split()[5]


async def find_guest(admin):
    return admin.site.guest(NAME)


def on(lab, host, line, stdin=b""):
    return lab.as_admin(lambda admin: run(admin.site.machine(host), "root", line, stdin))


def unpacking(backup, image=IMAGE, size=GIB, storage="local", reserve_kib=0, drive="scsi20", max_s=86400):
    return f"{UNIT} --property=RuntimeMaxSec={max_s} bash -s -- {image} {size} {storage} {reserve_kib} {drive} {backup}"


def unpack(lab, backup, **arguments):
    return on(lab, "pve1", unpacking(backup, **arguments), SCRIPT)


def mounted(lab, program, image=IMAGE, options="offset=0,nosymfollow"):
    return on(lab, "pve1", f"unshare -m sh -c {shlex.quote(MOUNT_LINE)} sh {options} {image} {program}")


def free_bytes(lab, storage="local"):
    return int(lab.shell("pve1", f"pvesm status --storage {storage}").split()[-2]) << 10


def start_and_hang_up(lab, line):
    async def gone(_data):
        raise BrokenPipeError

    async def start(admin):
        with pytest.raises(BrokenPipeError):
            await Terminal(admin.site.machine("pve1"), "root", Given(SCRIPT), gone, gone).run(line)

    lab.as_admin(start)


def test_files_come_back_through_a_sparse_file_that_takes_room(lab, backup, tmp_path):
    before = free_bytes(lab)

    done = unpack(lab, backup)

    assert done.exit_code == 0 and done.out.splitlines()[-1].startswith(b"progress 100% (read ")
    assert before - free_bytes(lab) == USED_BYTES
    assert lab.shell("pve1", f"stat -c %a:%s {IMAGE}; ls -d /run/unpack || true") == f"600:{GIB}\n"
    assert on(lab, "pve1", f"partx -g -o START,SECTORS {IMAGE}").exit_code == 1
    assert lab.shell("pve1", f"blkid -p -O 0 -s TYPE -o value {IMAGE}") == "ext4\n"
    assert mounted(lab, "find /mnt/v -mindepth 1 -maxdepth 1 -type d ! -empty -print0").out == b"/mnt/v/app\0"
    assert mounted(lab, "du -sx -B1 /mnt/v/app").out == b"16384\t/mnt/v/app\n"
    assert lab.look(lambda world: world.nodes["pve1"].files.mounts) == []

    stream = mounted(lab, f"tar -C /mnt/v/app {PACK}").out
    assert len(stream) % tarfile.RECORDSIZE == 0 and len(stream) < 1 << 20
    assert on(lab, NAME, f"mkdir -m 700 /mnt/new && tar -C /mnt/new {EXACT} -xpf -", stream).exit_code == 0
    old, new = (lab.shell(NAME, f"cd {top}; stat -c %a:%U:%s:%F:%Y:%n . * */*") for top in ("/mnt/v/app", "/mnt/new"))
    assert [line for line in new.split("\n") if "link" not in line] == [x for x in old.split("\n") if "link" not in x]
    assert lab.shell(NAME, "find /mnt/new -type l -printf %l; du -sx -B1 /mnt/new") == "/etc/hostname16384\t/mnt/new\n"

    subprocess.run(["tar", "-C", tmp_path, "--no-same-owner", "-xf", "-"], input=stream, check=True)
    assert (tmp_path / "albums/one\n.jpg").read_bytes() == b"precious" * 200
    assert (tmp_path / "sparse").stat().st_size == 50 * GIB
    (tmp_path / "sparse").unlink()

    members = list(tarfile.TarFile(fileobj=BytesIO(stream)))
    photo = next(member for member in members if member.name.endswith(".jpg"))
    receive = f"rm -rf /mnt/new; mkdir /mnt/new; tar -C /mnt/new {EXACT} -xpf -"
    assert on(lab, NAME, receive, stream[: photo.offset]).exit_code == 0
    assert b"Unexpected EOF" in on(lab, NAME, receive, stream[: photo.offset_data + 512]).err
    assert b"does not look like" in on(lab, NAME, receive).err
    assert b"./link: Cannot write" in on(lab, NAME, f"touch /mnt/new/link; tar -C /mnt/new {EXACT} -xpf -", stream).err


@pytest.mark.usefixtures("backup")
def test_mount_point_is_neither_renamed_nor_emptied(lab):
    lab.shell(NAME, "umount /mnt; sed -i /sdb/d /etc/fstab; mkdir -p /srv/a/disk /srv/a/sub /srv/b; touch /srv/a/f")
    lab.shell(NAME, "echo '/dev/sdb /srv/a/disk ext4 defaults' >> /etc/fstab && mount /srv/a/disk")

    assert b"Device or resource busy" in on(lab, NAME, "mv -T /srv/a/disk /srv/c").err
    assert on(lab, NAME, "rm -rf --one-file-system /srv/a /srv/b").exit_code == 1

    assert lab.shell(NAME, "ls -d /srv/* /srv/a/* /srv/a/disk/v/app").split() == [
        "/srv/a",
        "/srv/a/disk",
        "/srv/a/disk/v/app",
    ]


def test_link_out_of_the_image_is_followed_only_without_nosymfollow(lab, backup):
    unpack(lab, backup)

    for program in ("find /mnt/out/pve", "du -sx -B1 /mnt/out/pve", f"tar -C /mnt/out {PACK}"):
        assert b"Too many levels of symbolic links" in mounted(lab, program).err
    assert mounted(lab, "du -sx -B1 /mnt/out").out == b"0\t/mnt/out\n"
    assert b"storage.cfg" in mounted(lab, "find /mnt/out/pve", options="offset=0").out


def test_os_disk_in_a_thin_volume_has_partitions(lab, backup):
    lab.shell("pve1", f"pvesm alloc local-lvm 999999999 vm-999999999-homelab-scratch {16 * GIB >> 10}")
    assert lab.shell("pve1", f"pvesm path {VOLUME}") == f"{DEVICE}\n"
    before = free_bytes(lab, "local-lvm")
    address = lab.look(lambda world: world.nodes["pve1"].address)
    ssh = f"ssh -o HostKeyAlias=pve1 -o UserKnownHostsFile=/etc/pve/nodes/pve1/ssh_known_hosts root@{address}"

    line = unpacking(backup, DEVICE, 16 * GIB, "local-lvm", drive="scsi0")
    assert on(lab, "pve2", f"{ssh} {shlex.quote(line)}", SCRIPT).exit_code == 0

    assert free_bytes(lab, "local-lvm") < before
    rows = [row.split() for row in lab.shell("pve1", f"partx -g -o START,SECTORS {DEVICE}").splitlines()]
    areas = [(int(first) * 512, int(count) * 512) for first, count in rows]
    starts = (*(start for start, _ in areas), 0, 512)
    probes = [on(lab, "pve1", f"blkid -p -O {start} -s TYPE -o value {DEVICE}") for start in starts]
    found = [(probe.exit_code, probe.out.strip()) for probe in probes]
    assert found == [(0, b"ext4"), (2, b""), (0, b"vfat"), (0, b"ext4"), (0, b""), (2, b"")]
    codes = [mounted(lab, "find /mnt/etc", DEVICE, "offset={},sizelimit={}".format(*area)).exit_code for area in areas]
    assert codes == [0, 32, 32, 1]
    assert mounted(lab, "find /mnt", DEVICE, f"offset={areas[0][0]},sizelimit=512").exit_code == 32

    assert VOLUME in lab.shell("pve1", "pvesm list local-lvm --vmid 999999999")
    lab.shell("pve1", f"pvesm free {VOLUME}")
    assert free_bytes(lab, "local-lvm") == before
    assert b"No such file" in on(lab, "pve1", f"partx -g -o START,SECTORS {DEVICE}").err
    assert on(lab, "pve1", f"blkid -p -O 0 -s TYPE -o value {DEVICE}").exit_code == 2
    assert mounted(lab, "find /mnt", DEVICE).exit_code == 32


def test_unpacking_stops_at_the_reserve_and_half_an_image_lacks_files(lab, backup):
    reserve_bytes = free_bytes(lab) - USED_BYTES // 4

    assert unpack(lab, backup, reserve_kib=reserve_bytes >> 10).exit_code == 28

    assert reserve_bytes - USED_BYTES // 4 < free_bytes(lab) <= reserve_bytes
    assert mounted(lab, "find /mnt").out == b"/mnt\n"


def test_each_failure_has_a_message_and_a_missing_drive_has_none(lab, backup):
    def complaint(backup, **arguments):
        lab.shell("pve1", f"rm -f {IMAGE}")
        done = unpack(lab, backup, **arguments)
        assert done.exit_code == 1
        return done.err.decode()

    assert unpack(lab, backup, drive="scsi7").exit_code == 0
    assert on(lab, "pve1", f"blkid -p -O 0 -s TYPE -o value {IMAGE}").exit_code == 2
    assert b"cannot overwrite" in unpack(lab, backup).err
    assert unpack(lab, backup, image="/root/other", storage="none").exit_code == 28
    assert "unexpected size" in complaint(backup, size=GIB // 2)
    assert "does not exist" in complaint(backup.replace("qemu-", "qemu-1"))
    assert "No such file" in complaint(backup, image="/nowhere/image")
    assert "can't open file" in complaint(backup, image=DEVICE)
    assert "time limit" in complaint(backup, max_s=5)

    lab.shell("pve1", f"rm -f {IMAGE} /root/other")
    filler = Hole(GIB, free_bytes(lab) - USED_BYTES // 4)
    lab.look(lambda world: world.nodes["pve1"].files.write("/var/lib/vz/filler", filler))
    assert "failed (-28)" in complaint(backup, storage="local-lvm")

    path = lab.shell("pve1", f"rm /var/lib/vz/filler; pvesm path {backup}").strip()
    lab.look(lambda world: setattr(world.nodes["pve1"].files.content(path), "is_damaged", True))
    assert "restore failed - wrong vma" in complaint(backup)


@pytest.mark.usefixtures("backup")
def test_backup_server_lists_prunes_and_unpacks_its_snapshots(lab):
    fingerprint = ":".join(["ab"] * 32)
    login = f"--username me@pbs --password secret --fingerprint {fingerprint}"
    lab.shell("pve1", f"pvesm add pbs vault --server fd00::9 --port 8008 --datastore store --namespace home {login}")
    vmid = lab.look(lambda world: next(iter(world.vms)))
    for _ in range(2):
        lab.shell("pve1", f"vzdump {vmid} --storage vault --prune-backups keep-last=1")

    (row,) = api(lab, "pve2").nodes("pve2").storage("vault").content.get()
    (settings,) = api(lab, "pve2").storage.get(type="pbs")
    backup, repository = row["volid"], "me@pbs@[fd00::9]:8008:store"
    assert re.fullmatch(rf"vault:backup/vm/{vmid}/[-\d]{{10}}T[:\d]{{8}}Z", backup)
    assert (row["format"], row["subtype"], row["vmid"]) == ("pbs-vm", "qemu", vmid)
    assert settings["namespace"] == "home" and not settings.keys() & {"password", "path"}
    assert "#qmdump#map:scsi20:" in api(lab, "pve1").nodes("pve1").vzdump.extractconfig.get(volume=backup)
    assert lab.shell("pve1", f"pvesm path {backup}").startswith(f"pbs://{repository}/vm/{vmid}/")
    assert b"unable to parse PBS" in on(lab, "pve1", "pvesm path vault:backup/a.vma").err

    server = f"'{repository}' home {fingerprint}"
    assert b"no backup" in unpack(lab, backup, image="/root/a").err
    assert b"no backup" in unpack(lab, f"{backup} {server.replace('home', 'other')}", image="/root/b").err
    assert b"does not contain" in unpack(lab, f"{backup} {server}", image="/root/c", drive="scsi7").err
    done = unpack(lab, f"{backup} {server}")
    assert done.exit_code == 0 and b"progress 100%" in done.err
    assert b"albums" in mounted(lab, "find /mnt").out


def test_unit_outlives_its_client_and_keeps_its_name_and_its_volume(lab, backup):
    lab.shell("pve1", f"pvesm alloc local-lvm 999999999 vm-999999999-homelab-scratch {GIB >> 10}")
    start_and_hang_up(lab, unpacking(backup, DEVICE, storage="local-lvm"))

    assert b"already loaded" in unpack(lab, backup).err
    assert VOLUME in lab.shell("pve1", f"pvesm free {VOLUME}; pvesm list local-lvm --vmid 999999999")

    lab.shell("pve2", "sleep 60")
    assert on(lab, "pve1", "systemctl stop unpack").exit_code == 5
    assert b"albums" in mounted(lab, "find /mnt", DEVICE).out


@pytest.mark.parametrize(
    ("script", "accident", "code"),
    [
        (SCRIPT, lambda world: world.nodes["pve1"].units["unpack.service"].stop(), 0),
        (b"trap 'exit 143' TERM\n" + SCRIPT, lambda world: world.nodes["pve1"].units["unpack.service"].stop(), 143),
        (SCRIPT, lambda world: power.node_went_down(world, world.nodes["pve1"]), 255),
    ],
    ids=["stopped", "stopped with a trap", "power cut"],
)
def test_interrupted_unit_leaves_its_image(lab, backup, script, accident, code):
    lab.look(lambda world: world.clock.after(7, lambda: accident(world)))

    assert on(lab, "pve1", unpacking(backup), script).exit_code == code

    lab.shell("pve2", "sleep 60")
    assert 0 < lab.look(lambda world: world.nodes["pve1"].files.content(IMAGE).allocated_bytes) < USED_BYTES


@pytest.mark.parametrize(
    ("line", "script", "words"),
    [
        (f"{UNIT} bash -c true", SCRIPT, "only together"),
        (unpacking("local:backup/a.vma"), b"true", "only for the script"),
        (unpacking("local:backup/a.vma", size="1G"), SCRIPT, "the script takes"),
        (unpacking("'local:backup/$a.vma'"), SCRIPT, "write $$"),
        ("partx -a image", b"", "only -g"),
        ("blkid image", b"", "only -p"),
        ("unshare -m sh", b"", "only -m sh -c"),
        (f"unshare -m sh -c {shlex.quote(MOUNT_LINE)} sh noload image du", b"", "option noload"),
        ("tar -C /root -cf - .", b"", "known here after -C"),
    ],
)
def test_what_is_not_implemented_is_refused_by_name(lab, line, script, words):
    done = on(lab, "pve1", line, script)

    assert done.exit_code != 0 and words in done.err.decode()
