"""A VM's data disks: how the guest sees them, and what they store."""

import asyncio

import pytest

from lab.guest_world import output, play
from lab.lab_clients import api, ended
from pvelab.admin import SeedFailed
from pvelab.catalogue import UnknownChoice

VM = "k3s-vm-pve3"
DEVICE = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_drive-scsi20"
DATA = "/var/lib/homelab/data"
VOLUME = "vmdata:100/vm-100-disk-1.raw"
FSTAB = f"""{DEVICE} {DATA} ext4 nofail,private,x-systemd.device-timeout=60s,x-systemd.growfs 0 2
{DATA}/var/lib/rancher /var/lib/rancher none bind,nofail 0 0
"""
MISSING = "No such file or directory"
MORE = "       dmesg(1) may have more information after failed mount system call.\n"


@pytest.fixture
def vm(lab):
    """A running VM without k3s, to which a user has added an empty data disk."""
    lab.reset("unjoined", disks=1)
    lab.shell("pve3", "qm set 100 --scsi20 vmdata:32,serial=homelab-data")
    return lab


def say(lab, line):
    """Run a line, and return its combined output and exit code."""
    out = lab.shell(VM, f"sh -c '{line}' 2>&1; echo $?")
    text, _, code = out[:-1].rpartition("\n") if out.count("\n") > 1 else ("", "", out[:-1])
    return f"{text}\n" * bool(text), int(code)


def write_fstab(lab, text=FSTAB):
    lab.shell(VM, f"printf '{text}' > /etc/fstab; systemctl daemon-reload")


def prepare(lab):
    """Format and mount the disk, and mount the k3s directory from it."""
    lab.shell(VM, f"mkfs.ext4 -q -L homelab-data {DEVICE} && mkdir -p {DATA} /var/lib/rancher")
    uuid = lab.shell(VM, f"blkid -p -o value -s UUID {DEVICE}").strip()
    write_fstab(lab, FSTAB.replace(DEVICE, f"UUID={uuid}"))
    lab.shell(VM, f"mount {DATA}")
    lab.shell(VM, f"mkdir -p {DATA}/var/lib/rancher && mount /var/lib/rancher")


def start(lab):
    lab.shell("pve3", "qm start 100")
    lab.wait_until(lambda: "done" in lab.shell(VM, "cloud-init status || true"))


def restart(lab):
    lab.shell("pve3", "qm shutdown 100")
    start(lab)


def test_disks_are_found_by_their_serial_or_slot_and_keep_their_names_while_the_vm_runs(vm):
    assert vm.shell(VM, "ls /dev/disk/by-id").split() == [
        "scsi-0QEMU_QEMU_HARDDISK_drive-scsi0",
        *(f"scsi-0QEMU_QEMU_HARDDISK_drive-scsi0-part{number}" for number in (1, 14, 15, 16)),
        "scsi-0QEMU_QEMU_HARDDISK_drive-scsi20",
    ]
    vm.shell("pve3", "qm set 100 --scsi1 vmdata:1; qm set 100 --virtio3 vmdata:2,serial=mine")
    assert say(vm, f"lsblk -b -n -o SIZE {DEVICE}") == (f"{32 << 30}\n", 0)
    by_id = "/dev/disk/by-id"
    assert say(vm, f"lsblk -b -n -o SIZE {by_id}/scsi-0QEMU_QEMU_HARDDISK_drive-scsi1") == (f"{1 << 30}\n", 0)
    assert say(vm, f"lsblk -b -n -o SIZE {by_id}/virtio-mine") == (f"{2 << 30}\n", 0)
    assert vm.shell(VM, "ls -d /dev/sd* /dev/vd*").split()[-3:] == ["/dev/sdb", "/dev/sdc", "/dev/vda"]

    vm.shell("pve3", "qm set 100 --delete scsi1")

    assert say(vm, "lsblk -b -n -o SIZE /dev/sdc") == ("lsblk: /dev/sdc: not a block device\n", 32)
    assert say(vm, f"lsblk -b -n -o SIZE {DEVICE}") == (f"{32 << 30}\n", 0)


def test_a_disk_with_a_serial_has_another_name_from_the_first_start_on_proxmox_ve_9(vm):
    """These are the names that udev gives in a real QEMU with the arguments of Proxmox."""
    by_serial = DEVICE.replace("drive-scsi20", "homelab-data")
    vm.fault("hosts-upgraded", to="8.4")
    restart(vm)
    assert say(vm, f"ls {by_serial}; ls {DEVICE}") == (f"{by_serial}\nls: cannot access '{DEVICE}': {MISSING}\n", 2)

    vm.fault("hosts-upgraded")
    vm.shell("pve3", "qm set 100 --scsi1 vmdata:1")
    assert '"release":"9.2"' in vm.shell("pve1", "pvesh get /version --output-format json")
    assert say(vm, f"ls {by_serial}") == (f"{by_serial}\n", 0)
    restart(vm)

    assert say(vm, f"ls {DEVICE}; ls {by_serial}") == (f"{DEVICE}\nls: cannot access '{by_serial}': {MISSING}\n", 2)
    assert vm.shell(VM, "lsblk -dnpo NAME,SERIAL").splitlines() == [
        "/dev/sda drive-scsi0",
        "/dev/sdb drive-scsi1",
        "/dev/sdc homelab-data",
    ]


def test_disk_is_mounted_by_the_uuid_of_its_file_system_wherever_it_is_plugged_in(vm):
    prepare(vm)
    vm.shell(VM, "echo data > /var/lib/rancher/where")
    vm.shell("pve3", f"qm shutdown 100; qm set 100 --delete scsi20; qm set 100 --virtio3 {VOLUME}")
    start(vm)

    assert vm.shell(VM, "cat /var/lib/rancher/where") == "data\n"
    assert say(vm, f"findmnt -fno SOURCE {DATA}; findmnt -fno SOURCE /var/lib/rancher") == (
        "/dev/vda\n/dev/vda[/var/lib/rancher]\n",
        0,
    )
    assert say(vm, "findmnt -fno SOURCE /root") == ("", 1)


def test_systemd_mounts_what_is_not_mounted_yet_and_says_little_of_a_failure(vm):
    prepare(vm)
    vm.shell(VM, f"umount /var/lib/rancher; umount {DATA}")
    for _ in range(2):
        assert say(vm, "systemctl start var-lib-rancher.mount") == ("", 0)
    mounts = vm.shell(VM, "cat /proc/mounts")
    assert (mounts.count(" /var/lib/rancher "), mounts.count(f" {DATA} ")) == (1, 1)
    assert say(vm, "systemctl start srv.mount") == ("Failed to start srv.mount: Unit srv.mount not found.\n", 5)

    vm.shell(VM, f"umount /var/lib/rancher; umount {DATA}")
    vm.fault("data-disk-unreadable", volume=VOLUME)
    said = 'Job failed. See "journalctl -xe" for details.\n'
    assert say(vm, "systemctl start var-lib-homelab-data.mount") == (said, 1)
    vm.shell("pve3", "qm set 100 --delete scsi20")
    said = "A dependency job for var-lib-homelab-data.mount failed. See 'journalctl -xe' for details.\n"
    assert say(vm, "systemctl start var-lib-homelab-data.mount") == (said, 1)


def test_uuid_that_no_disk_has_cannot_be_mounted(vm):
    line = f"UUID=1-2 {DATA} ext4 nofail 0 2\\n"
    write_fstab(vm, line)
    vm.shell(VM, f"mkdir -p {DATA}")
    assert say(vm, f"mount {DATA}") == ("", 0)
    write_fstab(vm, line.replace("nofail", "defaults"))
    assert say(vm, f"mount {DATA}") == (f"mount: {DATA}: can't find UUID=1-2.\n", 1)


def test_disk_that_cannot_be_plugged_in_while_the_vm_runs_exists_after_its_next_start(vm):
    vm.fault("no-disk-hotplug")
    pve = api(vm, "pve3").nodes("pve3").qemu(100)
    assert ended(vm, pve.config.post(scsi1="vmdata:1,serial=later")) == "OK"
    assert ("scsi1" in pve.config.get(), "scsi1" in pve.config.get(current=1)) == (True, False)
    assert "later" not in vm.shell(VM, "lsblk -dnpo NAME,SERIAL")

    restart(vm)

    assert "later" in vm.shell(VM, "lsblk -dnpo NAME,SERIAL")


def test_file_system_commands_respond_like_the_real_ones(vm):
    blkid = f"blkid -p -o value -s TYPE {DEVICE}"
    assert say(vm, blkid) == ("", 2)
    assert say(vm, "blkid -p -o value -s TYPE /dev/sda") == ("", 0)
    assert say(vm, f"mount {DATA}") == (f"mount: {DATA}: can't find in /etc/fstab.\n", 1)
    write_fstab(vm)
    assert say(vm, f"mount {DATA}") == (f"mount: {DATA}: mount point does not exist.\n{MORE}", 32)
    vm.shell(VM, f"mkdir -p {DATA} /var/lib/rancher")
    what = "wrong fs type, bad option, bad superblock on /dev/sdb, missing codepage or helper program, or other error."
    assert say(vm, f"mount {DATA}") == (f"mount: {DATA}: {what}\n{MORE}", 32)
    assert say(vm, f"mkfs.ext4 -q -L homelab-data {DEVICE}") == ("", 0)
    assert say(vm, blkid) == ("ext4\n", 0)
    assert say(vm, "mount /var/lib/rancher") == ("", 0)
    assert "rancher" not in vm.shell(VM, "cat /proc/mounts")

    assert say(vm, f"mount {DATA}") == ("", 0)
    assert say(vm, f"mount {DATA}") == (f"mount: {DATA}: /dev/sdb already mounted on {DATA}.\n{MORE}", 32)
    assert say(vm, f"mkfs.ext4 -q {DEVICE}") == (f"{DEVICE} is mounted; will not make a filesystem here!\n", 1)
    in_use = "/dev/sda is apparently in use by the system; will not make a filesystem here!\n"
    assert say(vm, "mkfs.ext4 -q /dev/sda") == (in_use, 1)
    assert say(vm, f"rm -rf {DATA}") == (f"rm: cannot remove '{DATA}': Device or resource busy\n", 1)
    vm.shell(VM, f"mkdir -p {DATA}/var/lib/rancher && mount /var/lib/rancher")
    mounts = vm.shell(VM, "grep homelab /proc/mounts; tail -n 1 /proc/mounts").splitlines()
    assert mounts == [f"/dev/sdb {DATA} ext4 rw,relatime 0 0", "/dev/sdb /var/lib/rancher ext4 rw,relatime 0 0"]
    assert say(vm, f"umount {DATA}; umount /var/lib/rancher") == ("", 0)
    assert say(vm, f"umount {DATA}") == (f"umount: {DATA}: not mounted.\n", 32)


def test_mount_hides_what_is_below_it_and_has_its_own_room(vm):
    vm.shell(VM, "mkdir -p /var/lib/rancher && echo system > /var/lib/rancher/where")
    prepare(vm)
    assert vm.shell(VM, "ls -A /var/lib/rancher") == ""
    vm.shell(VM, f"cd /var/lib/rancher && echo data > where; cat {DATA}/var/lib/rancher/where")
    used, free = map(int, vm.shell(VM, "df -B1 --output=used,avail /var/lib/rancher").split()[2:])
    assert used < 1 << 20 and 0.9 * (32 << 30) < free < 0.93 * (32 << 30)

    vm.fault("data-disk-full", volume=VOLUME)
    assert say(vm, f"cp /etc/hosts {DATA}/x") == (f"cp: error writing '{DATA}/x': No space left on device\n", 1)
    assert say(vm, "cp /etc/hosts /root/x") == ("", 0)

    vm.shell(VM, "umount /var/lib/rancher")
    assert vm.shell(VM, "cat /var/lib/rancher/where") == "system\n"
    assert vm.read_volume(VOLUME, "/var/lib/rancher/where") == b"data\n"


def test_disk_is_mounted_at_the_boot_grows_with_its_volume_and_may_be_missing(vm):
    prepare(vm)
    vm.shell(VM, "echo data > /var/lib/rancher/where")
    vm.shell("pve3", "qm resize 100 scsi20 64G")
    assert int(vm.shell(VM, f"df -B1 --output=avail {DATA}").split()[-1]) < 32 << 30
    restart(vm)
    assert int(vm.shell(VM, f"df -B1 --output=avail {DATA}").split()[-1]) > 50 << 30
    assert vm.shell(VM, "cat /var/lib/rancher/where") == "data\n"

    vm.shell("pve3", "qm shutdown 100; qm set 100 --delete scsi20")
    start(vm)
    assert vm.shell(VM, "ls /var/lib/rancher") == ""
    assert "Timed out waiting for device" in vm.shell(VM, "journalctl")
    assert vm.read_volume(VOLUME, "/var/lib/rancher/where") == b"data\n"

    vm.shell("pve3", f"qm set 100 --scsi7 {VOLUME},serial=homelab-data")
    vm.shell(VM, f"mount {DATA} && mount /var/lib/rancher")
    assert vm.shell(VM, "cat /var/lib/rancher/where") == "data\n"


def test_file_system_grows_with_its_volume_while_it_is_mounted(vm):
    prepare(vm)
    vm.shell("pve3", "qm resize 100 scsi20 64G")
    assert say(vm, f"resize2fs {DEVICE}") == ("", 0)
    assert int(vm.shell(VM, f"df -B1 --output=avail {DATA}").split()[-1]) > 50 << 30
    assert say(vm, "resize2fs /dev/sdz")[1] == 1


def test_boot_fails_without_a_required_disk(vm):
    write_fstab(vm, FSTAB.replace("nofail,", ""))
    vm.shell("pve3", "qm shutdown 100; qm start 100; sleep 300")
    with pytest.raises(SeedFailed):
        vm.shell("pve3", "qm agent 100 ping")


def test_data_are_as_they_were_after_a_rollback_and_gone_with_their_volume(vm):
    prepare(vm)
    vm.shell(VM, "touch /var/lib/rancher/before")
    vm.shell("pve3", "qm snapshot 100 safe")
    vm.shell(VM, "touch /var/lib/rancher/after")
    vm.shell("pve3", "qm rollback 100 safe")
    start(vm)
    assert vm.shell(VM, "ls /var/lib/rancher") == "before\n"

    vm.shell(
        "pve3", "qm delsnapshot 100 safe; qm shutdown 100; qm set 100 --delete scsi20; qm set 100 --delete unused0"
    )
    with pytest.raises(KeyError):
        vm.read_volume(VOLUME, "/var/lib/rancher/before")
    vm.shell("pve3", "qm set 100 --scsi20 vmdata:32,serial=homelab-data")
    start(vm)
    assert say(vm, f"blkid -p -o value -s TYPE {DEVICE}") == ("", 2)


def test_disk_that_cannot_be_read_looks_empty_to_blkid_and_is_neither_mounted_nor_formatted(vm):
    prepare(vm)
    vm.shell(VM, f"umount /var/lib/rancher; umount {DATA}")
    vm.fault("data-disk-unreadable", volume=VOLUME)
    assert say(vm, f"blkid -p -o value -s TYPE {DEVICE}") == ("", 2)
    assert say(vm, f"mount {DATA}") == (f"mount: {DATA}: can't read superblock on /dev/sdb.\n{MORE}", 32)
    text, code = say(vm, f"mkfs.ext4 -q {DEVICE}")
    assert (text.count("Input/output error"), code) == (4, 1)
    vm.clear_faults()
    assert say(vm, f"mount {DATA}") == ("", 0)


def test_damaged_disk_is_refused_by_systemd_until_it_is_repaired_but_not_by_mount(vm):
    prepare(vm)
    vm.shell(VM, f"umount /var/lib/rancher; umount {DATA}; systemctl daemon-reload")
    vm.fault("data-disk-damaged", volume=VOLUME)

    assert "A dependency job" in say(vm, f"systemctl start {DATA}")[0]
    assert say(vm, f"mount {DATA} && umount {DATA}") == ("", 0)
    assert [say(vm, f"e2fsck {option} {DEVICE}")[1] for option in ("-p", "-p", "-fy", "-p")] == [4, 4, 1, 0]
    assert say(vm, f"systemctl start {DATA}") == ("", 0)


@pytest.mark.parametrize("name", ["data-disk-damaged", "data-disk-full", "data-disk-unreadable"])
def test_data_disk_fault_requires_a_data_disk(vm, name):
    with pytest.raises(UnknownChoice, match="without a system"):
        vm.fault(name, volume="vmdata:100/vm-100-disk-0.raw")


# --- copying ---


def seconds(lab, line):
    """How long a line takes in the VM."""
    before = lab.look(lambda world: world.clock.now())
    lab.shell(VM, line)
    return lab.look(lambda world: world.clock.now()) - before


def test_directory_is_copied_at_the_speed_of_the_disk_and_only_what_changed_a_second_time(vm):
    prepare(vm)
    vm.shell(VM, "umount /var/lib/rancher")
    vm.fault("pod-data", machine=VM, gib=2)
    vm.shell(VM, f"mkdir -p {DATA}/copy; echo old > {DATA}/copy/gone; echo 1 > /var/lib/rancher/one")
    copy = f"rsync -aHAXSx --numeric-ids --delete /var/lib/rancher/ {DATA}/copy/"
    assert int(vm.shell(VM, "du -sxB1 /var/lib/rancher").split()[0]) > 2 << 30

    assert 20 < seconds(vm, copy) < 25
    vm.shell(VM, "echo 22 > /var/lib/rancher/one")
    assert seconds(vm, copy) < 1
    assert vm.shell(VM, f"ls {DATA}/copy; cat {DATA}/copy/one").split() == ["k3s", "one", "22"]

    vm.fault("slow-disk", machine=VM, mb_per_s=10)
    big = "/var/lib/rancher/k3s/storage/pvc-7d1f5b60_default_data/data"
    assert seconds(vm, f"cp -p {big} {DATA}/big") > 200
    vm.fault("data-disk-full", volume=VOLUME)
    vm.shell(VM, "touch /var/lib/rancher/new; echo more > /var/lib/rancher/new")
    text, code = say(vm, copy)
    assert (f'write failed on "{DATA}/copy/new": No space left on device (28)' in text, code) == (True, 11)


def test_power_cut_leaves_a_partial_copy(vm):
    prepare(vm)
    vm.fault("pod-data", machine=VM, gib=2)
    vm.shell(VM, f"mkdir -p {DATA}/copy; touch /var/lib/rancher/a")
    vm.later(5, lambda: vm.power_off(100))
    with pytest.raises(BrokenPipeError):
        vm.shell(VM, f"rsync -aHAXSx --numeric-ids --delete /var/lib/rancher/ {DATA}/copy/ && touch {DATA}/done")
    assert vm.read_volume(VOLUME, "/copy/a") == b""
    for path in ("/done", "/copy/k3s/storage/pvc-7d1f5b60_default_data/data"):
        with pytest.raises(FileNotFoundError):
            vm.read_volume(VOLUME, path)


def test_lock_is_held_until_the_command_has_ended(tmp_path):
    async def scenario(bench):
        machine = await bench.booted(bench.vm())
        line = "flock /run/x sh -c 'echo begin >> /root/log; sleep 5; echo end >> /root/log'"
        await asyncio.gather(*(output(machine, line) for _ in range(3)))
        assert (await output(machine, "cat /root/log")).split() == ["begin", "end"] * 3

    play(tmp_path, scenario)


def test_lock_needs_a_file_and_a_program(vm):
    assert say(vm, "flock /run/x false") == ("", 1)
    assert say(vm, "flock /run/x nosuch") == ("flock: failed to execute nosuch: No such file or directory\n", 69)
    assert say(vm, "flock /nope/x true") == ("flock: cannot open lock file /nope/x: No such file or directory\n", 66)


# --- services that need the disk ---

UNIT = "[Unit]\\nDescription=Test\\n[Service]\\nExecStart=/usr/sbin/cron\\nRestart=on-failure\\n"
NEEDS_DISK = "[Unit]\\nRequiresMountsFor=/var/lib/rancher /etc\\n"


def add_service(lab, drop_in):
    folder = "/etc/systemd/system/test.service.d"
    lab.shell(VM, f"printf '{UNIT}' > /etc/systemd/system/test.service; mkdir -p {folder}")
    lab.shell(VM, f"printf '{drop_in}' > {folder}/own.conf; systemctl daemon-reload")


def test_service_mounts_what_it_needs_or_is_not_started(vm):
    prepare(vm)
    add_service(vm, NEEDS_DISK)
    vm.shell(VM, f"umount /var/lib/rancher; umount {DATA}; systemctl start test")
    assert "/var/lib/rancher" in vm.shell(VM, "cat /proc/mounts")

    vm.shell(VM, f"systemctl stop test; umount /var/lib/rancher; umount {DATA}")
    vm.shell("pve3", "qm set 100 --delete scsi20")
    said = "A dependency job for test.service failed. See 'journalctl -xe' for details.\n"
    before = vm.look(lambda world: world.clock.now())
    assert say(vm, "systemctl start test") == (said, 1)
    assert vm.look(lambda world: world.clock.now()) - before >= 60
    assert say(vm, "systemctl show test -p ActiveState,Result") == ("Result=success\nActiveState=inactive\n", 0)
    journal = vm.shell(VM, "journalctl -u test -n 2 -o cat").splitlines()
    failed = "test.service: Job test.service/start failed with result 'dependency'."
    assert journal == ["Dependency failed for test.service - Test.", failed]


def test_service_starts_on_the_os_disk_while_systemd_does_not_know_the_new_fstab(vm):
    add_service(vm, NEEDS_DISK)
    vm.shell(VM, f"printf '{FSTAB}' > /etc/fstab; systemctl start test")
    assert "rancher" not in vm.shell(VM, "cat /proc/mounts")


def test_exec_start_pre_decides_whether_a_service_starts(vm):
    add_service(vm, "[Service]\\nExecStartPre=-/bin/false\\nExecStartPre=/bin/ls /root/ready\\nRestart=no\\n")
    text, code = say(vm, "systemctl start test")
    assert ("control process exited with error code" in text, code) == (True, 1)
    assert say(vm, "systemctl is-active test") == ("failed\n", 3)
    journal = vm.shell(VM, "journalctl -u test -o cat")
    assert "ls: cannot access '/root/ready': No such file or directory" in journal
    assert "test.service: Control process exited, code=exited, status=2/INVALIDARGUMENT" in journal

    vm.shell(VM, "touch /root/ready; systemctl start test")
    assert say(vm, "systemctl is-active test") == ("active\n", 0)


def test_service_whose_preparation_failed_is_tried_again(vm):
    add_service(vm, "[Service]\\nExecStartPre=/bin/ls /root/ready\\nRestartSec=5s\\n")
    vm.shell(VM, "systemctl start test || true; touch /root/ready")
    vm.wait_until(lambda: say(vm, "systemctl is-active test")[1] == 0)
