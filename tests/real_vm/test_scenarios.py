"""The scenarios of scripts/real-vm, which selects each by the first words of its name."""

from __future__ import annotations

import re

import pytest

from real_vm.memory import MIN_TTL_FILE, MemoryTrial
from real_vm.network import GATEWAY
from real_vm.vm import VMID, RealVm
from support.manual import PAGES
from support.scenarios.harness import Run
from support.scenarios.on_real_linux import succeeds
from support.scenarios.user_data import add_pod
from support.scenarios.world import NAME, ready_members, vm_on

DATA = "/var/lib/homelab/data"
OS_DISK, DATA_DISK = "drive-scsi0", "homelab-data"
ROOT_PARTITION = f"/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_{OS_DISK}-part1"


def assert_healthy(vm: RealVm) -> None:
    assert [vm.disk_of(path) for path in ("/", "/boot", "/var/lib/rancher")] == [OS_DISK, OS_DISK, DATA_DISK]
    assert vm.shell("systemctl is-active k3s-agent") == "active"
    assert vm.is_ready()


def ensure_old_disk(vm: RealVm) -> str:
    """Return the VM's previous OS disk. Rebuild the VM unless an earlier scenario has left one."""

    def find() -> str:
        config = vm_on(vm.lab, "pve3")[1]["config"]
        return next((config[key] for key in sorted(config, reverse=True) if key.startswith("unused")), "")

    if not find():
        succeeds(vm.homelab, "rebuild", NAME, "--yes")
    return find()


def wait_for_outage(vm: RealVm) -> None:
    """Wait until the node is not Ready, in a VM that is too old to be still booting."""
    vm.age_problem(3600)
    vm.wait_until(lambda: NAME not in ready_members(vm.lab))


def test_creation_gives_a_ready_node_that_the_next_run_leaves_alone(vm: RealVm) -> None:
    assert_healthy(vm)
    assert vm.shell("hostname") == NAME
    assert 14 < vm.size_gib("/") < 16
    assert 15 < vm.size_gib(DATA) < 16
    assert vm.shell("systemctl is-active qemu-guest-agent iscsid").split() == ["active", "active"]
    assert vm.shell("command -v mount.nfs")
    assert vm.ask_agent("ping") == {}
    writes = vm.lab.writes

    succeeds(vm.homelab)
    succeeds(vm.homelab, "status")

    assert vm.lab.writes == writes


def test_grown_disk_is_usable_without_a_restart(vm: RealVm) -> None:
    boot_id = vm.boot_id()
    vm.settings["VM_DISK_SIZE"] = "40G"

    succeeds(vm.homelab, "--yes")

    assert 23 < vm.size_gib(DATA) < 24
    assert vm.boot_id() == boot_id
    assert_healthy(vm)


def test_frozen_file_systems_are_thawed_by_the_second_scheduled_run(vm: RealVm) -> None:
    boot_id = vm.boot_id()
    vm.shell("sync")  # otherwise the freeze can take longer than the agent's timeout
    vm.ask_agent("fsfreeze-freeze")
    wait_for_outage(vm)

    early = vm.homelab("--cron")

    assert (early.exit_code, vm.ask_agent("fsfreeze-status")) == (3, "frozen"), early.text
    assert f"qm guest cmd {VMID} fsfreeze-thaw" in early.text

    vm.age_problem(600)
    succeeds(vm.homelab, "--cron")

    assert (vm.ask_agent("fsfreeze-status"), vm.boot_id()) == ("thawed", boot_id)
    vm.shell(f"touch /var/tmp/thawed {DATA}/thawed")
    assert_healthy(vm)


def test_stuck_boot_in_emergency_mode_ends_with_a_scheduled_rebuild(vm: RealVm) -> None:
    def count_emergencies() -> int:
        """Count the boots that have ended there. systemd can print its message several times in one."""
        boots = (vm.home / "console.log").read_bytes().split(b"Welcome to")
        return sum(b"You are in emergency mode" in boot for boot in boots)

    impatient = {"VM_START_TIMEOUT": "120"}  # these boots never end
    succeeds(vm.homelab)  # on a busy machine, the creation may have left the guest agent to the next run
    succeeds(vm.homelab, "--cron")
    old_system = vm.system_id()
    vm.shell("echo kept >/var/lib/rancher/state")
    vm.shell("echo LABEL=gone /mnt/gone ext4 x-systemd.device-timeout=1 0 0 >>/etc/fstab; sync")
    vm.lab.power_off(VMID)
    vm.wait_until(lambda: NAME not in ready_members(vm.lab))

    start = vm.homelab("--cron", **impatient)

    assert (start.exit_code, "started" in start.text) == (3, True), start.text
    vm.wait_until(lambda: count_emergencies() == 1)

    for _ in range(3):  # a VM that still answers on the network is restarted only by the second run
        said = vm.homelab("--cron", **impatient).text
        if "will be rebuilt in 30m" in said:
            break
        if count_emergencies() == 1:
            vm.age_problem(600)

    assert ("will be rebuilt in 30m" in said, count_emergencies()) == (True, 2), said
    vm.age_entries(1800, "rebuild-announced")
    timeout_s = min(vm.short_boot_timeout_s, 540)
    vm.wait_until(lambda: vm.read_counters()["uptime"] > timeout_s)  # until then, it counts as booting

    repair = succeeds(vm.homelab, "--cron", VM_START_TIMEOUT=str(timeout_s))
    vm.age_entries(86_400, "hang-restart")  # a later scenario needs another restart

    assert "it was stuck on boot" in repair
    assert (vm.system_id() != old_system, vm.shell("cat /var/lib/rancher/state")) == (True, "kept")
    assert_healthy(vm)


def test_damaged_disk_stays_unmounted_until_the_printed_command_has_repaired_it(vm: RealVm) -> None:
    def unmount() -> str:
        device = vm.shell(f"findmnt -fno SOURCE {DATA}")
        vm.shell(f"systemctl stop k3s-agent {DATA}")
        return device

    def follow_advice(run: Run) -> None:
        """Skip the snapshot, which the disks of this VM do not support."""
        assert (run.exit_code, DATA in vm.shell("cat /proc/mounts")) == (3, False), run.text
        repair = re.findall(r"ssh \S+ sudo e2fsck .*", run.text)[0]
        assert "FILE SYSTEM WAS MODIFIED" in vm.homelab(*repair.split()).text

    list_checksums = "cksum /var/lib/rancher/photo-*"
    vm.shell(f"head -c 4M /dev/urandom | split -b 1M - /var/lib/rancher/photo-; echo nameless >{DATA}/letter")
    checksums = vm.shell(list_checksums)
    # A file without a name, and the flag that the kernel sets when it meets an error.
    vm.shell(f"printf 'unlink letter\\nssv state 2\\n' | debugfs -w {unmount()}; sync")
    vm.lab.power_off(VMID)
    vm.wait_until(lambda: NAME not in ready_members(vm.lab))
    vm.lab.shell("pve3", f"qm start {VMID}")
    vm.wait_until(vm.is_responding)
    vm.wait_until(lambda: vm.shell("systemctl is-active ssh || true") == "active")
    assert "RUN fsck MANUALLY" in vm.shell("journalctl -b -u 'systemd-fsck@*'")
    wait_for_outage(vm)

    scheduled = vm.homelab("--cron")

    assert "it has failed its file system check (Unattached inode" in scheduled.text
    follow_advice(scheduled)
    succeeds(vm.homelab)
    assert (vm.shell(list_checksums), vm.shell(f"cat {DATA}/lost+found/*")) == (checksums, "nameless")
    assert_healthy(vm)

    vm.shell(f"dd if=/dev/zero of={unmount()} bs=4k count=1 conv=fsync")  # the superblock
    wait_for_outage(vm)

    follow_advice(vm.homelab())

    vm.shell("systemctl start k3s-agent")  # homelab leaves a service alone that was stopped by hand
    succeeds(vm.homelab)
    assert vm.shell(list_checksums) == checksums
    assert_healthy(vm)


def test_power_cut_during_the_copy_of_a_rebuild_loses_no_data(vm: RealVm) -> None:
    def count_copied() -> int:
        return int(vm.shell(f"ls {DATA}/srv/app | wc -l"))

    old_system, list_checksums = vm.system_id(), "cksum /srv/app/* /home/ubuntu/notes"
    vm.shell("mkdir /srv/app; head -c 64M /dev/urandom | split -b 1M - /srv/app/; echo mine >/home/ubuntu/notes; sync")
    add_pod(vm.lab, "/srv/app")
    vm.shell("echo 'its name is only in the journal' | dd of=/srv/app/latest conv=fsync")
    checksums = vm.shell(list_checksums)
    vm.lab.power_off(VMID)
    vm.wait_until(lambda: NAME not in ready_members(vm.lab))

    with vm.start_homelab("rebuild", NAME, "--yes") as run:
        vm.wait_until(lambda: run.poll() is not None or vm.limit_reading("homelab-old", 2 << 20))
        vm.wait_until(lambda: run.poll() is not None or count_copied())
        assert run.poll() is None
        assert count_copied() < 64
    vm.lab.power_off(VMID)
    vm.lab.shell("pve3", f"qm start {VMID}")  # as its host does when the power returns, with both OS disks attached
    succeeds(vm.homelab)

    assert vm.system_id() != old_system
    assert (vm.shell(list_checksums), vm.disk_of("/srv/app")) == (checksums, DATA_DISK)
    assert "homelab-old" not in vm.shell("lsblk -dno SERIAL")
    assert_healthy(vm)


def test_undo_boots_the_previous_os_with_the_current_data(vm: RealVm) -> None:
    old_disk = ensure_old_disk(vm)
    vm.shell("touch /etc/new-os /boot/new-os; echo latest | tee /var/lib/rancher/state /home/ubuntu/notes")

    succeeds(vm.homelab, "undo", NAME, "--yes")

    assert vm.lab.system_disk(VMID) == old_disk
    assert "new-os" not in vm.shell("ls /etc /boot")
    assert vm.shell("cat /var/lib/rancher/state /home/ubuntu/notes").split() == ["latest", "latest"]
    assert_healthy(vm)


def test_old_disk_that_the_user_attaches_never_runs_k3s_and_the_hint_removes_it(vm: RealVm) -> None:
    if "root=LABEL=cloudimg-rootfs" not in vm.shell("cat /proc/cmdline"):
        pytest.skip("this image does not find its root file system by Ubuntu's label")
    vm.lab.shell("pve3", f"qm set {VMID} --scsi2 {ensure_old_disk(vm)}")
    boot_id, own_system = vm.boot_id(), vm.system_id()
    vm.wait_until(lambda: vm.shell("lsblk -no LABEL").count("cloudimg-rootfs") == 2)

    refused = vm.homelab("restart", NAME, "--yes")

    assert (refused.exit_code != 0, vm.boot_id()) == (True, boot_id), refused.text
    assert f"qm set {VMID} --delete scsi2" in refused.text

    # Either disk can win the race for the label. For one boot, only the old one has it.
    vm.shell(f"e2label {ROOT_PARTITION} hidden; sync")
    vm.lab.power_off(VMID)
    vm.wait_until(lambda: NAME not in ready_members(vm.lab))
    repair = vm.homelab()
    vm.shell(f"e2label {ROOT_PARTITION} cloudimg-rootfs")

    assert (repair.exit_code != 0, vm.disk_of("/")) == (True, "drive-scsi2"), repair.text
    assert "running from the old OS disk in scsi2" in repair.text
    assert (vm.shell(f"cat {DATA}/system-id"), vm.is_ready()) == (own_system, False)

    vm.lab.shell("pve3", re.findall(r"qm shutdown .*", repair.text)[0])
    succeeds(vm.homelab)

    assert vm.system_id() == own_system
    assert_healthy(vm)


def test_second_boot_gives_a_new_os_the_static_address_that_it_ignored_at_first(planned_vm: RealVm) -> None:
    vm = planned_vm
    address = vm.lab.network.guest(77)
    vm.settings["CLOUD_IP_CONFIG_3"] = f"ip={address}/16,gw={GATEWAY}"
    vm.lab.fault("late-address")
    arguments = ("rebuild", NAME, "--yes") if vm.lab.snapshot()["vms"] else ()

    said = succeeds(vm.homelab, *arguments, VM_START_TIMEOUT=str(vm.short_boot_timeout_s))

    vm.lab.clear_faults()
    assert "so it is started once more" in said
    assert vm.shell("ip -4 -o address show eth0 | awk '{print $4}'") == f"{address}/16"
    first_boot = vm.shell("journalctl -b -1 -o cat")
    assert "DHCPv4 address" in first_boot
    assert "Journal stopped" in first_boot, "the first boot did not end with a clean shutdown"
    assert GATEWAY in vm.shell("resolvectl dns eth0")
    assert_healthy(vm)


def test_panic_is_recognized_as_dead_and_a_freeze_is_not(vm: RealVm) -> None:
    succeeds(vm.homelab, "--cron")
    boot_id, system_id = vm.boot_id(), vm.system_id()
    vm.shell("sync")
    vm.ask_agent("fsfreeze-freeze")
    vm.lab.fault("agent-missing", vm=NAME)  # otherwise the agent gives the freeze away, and no counter is needed
    wait_for_outage(vm)
    counters = vm.read_counters()

    frozen = vm.homelab("--cron")

    assert (frozen.exit_code, "it first gets 10 minutes to recover" in frozen.text) == (3, True), frozen.text
    assert vm.read_counters()["netout"] > counters["netout"]

    vm.lab.clear_faults()
    vm.ask_agent("fsfreeze-thaw")
    vm.wait_until(lambda: NAME in ready_members(vm.lab))
    succeeds(vm.homelab, "--cron")
    assert vm.boot_id() == boot_id
    vm.shell("sysctl kernel.panic=0; sync; (sleep 2; echo c >/proc/sysrq-trigger) >/dev/null 2>&1 &")
    wait_for_outage(vm)
    assert b"end Kernel panic" in (vm.home / "console.log").read_bytes().splitlines()[-1]

    repair = succeeds(vm.homelab, "--cron")

    assert f"{NAME} was restarted" in repair
    assert "did not shut down within 15s" in repair
    assert (vm.boot_id() != boot_id, vm.system_id()) == (True, system_id)
    assert_healthy(vm)


def test_extra_disk_is_mounted_by_the_script_in_the_manual_and_survives_a_rebuild(vm: RealVm) -> None:
    (script,) = re.findall(r"```bash\n(#!.*?)```", PAGES["src/homelab/help/hardware.md"], re.DOTALL)
    (vm.home / "mount-media.sh").write_text(script)
    vm.settings |= {"VM_OPTIONS_3": "--scsi1 vmdata:1,serial=media", "VM_SETUP_SCRIPT_3": "mount-media.sh"}

    succeeds(vm.homelab, "rebuild", NAME, "--yes")

    assert vm.disk_of("/mnt/media") == "media"
    assert "k3s-agent.service" in vm.shell("systemctl show -p Before mnt-media.mount")

    vm.shell("echo kept >/mnt/media/film")
    succeeds(vm.homelab, "rebuild", NAME, "--yes")

    assert (vm.disk_of("/mnt/media"), vm.shell("cat /mnt/media/film")) == ("media", "kept")
    assert vm.shell("grep -c /mnt/media /etc/fstab") == "1"
    assert_healthy(vm)


def test_resize_restarts_the_same_os_with_more_cores_and_memory(vm: RealVm) -> None:
    list_mounts = "findmnt -rnt ext4 -o TARGET,UUID | sort"
    system_id, mounts = vm.system_id(), vm.shell(list_mounts)
    vm.settings |= {"VM_CORES_3": "2", "VM_MEMORY_3": "3G"}

    succeeds(vm.homelab, "--yes")

    assert vm.shell("nproc") == "2"
    assert 2.7 < int(vm.shell("grep MemTotal /proc/meminfo").split()[1]) / 2**20 < 3
    assert (vm.system_id(), vm.shell(list_mounts)) == (system_id, mounts)
    assert_healthy(vm)


def test_runaway_app_is_killed_by_the_guard_of_a_new_os(planned_vm: RealVm) -> None:
    """Only the leak's death is asserted. Who else dies, and how long SSH waits, is printed for the manual."""
    vm = planned_vm
    has_older_os = vm.is_responding()
    vm.settings |= {"VM_CORES_3": "2", "VM_MEMORY_3": "2G", "OOM_GUARD": "1"}
    succeeds(vm.homelab, "--yes")
    if has_older_os:
        succeeds(vm.homelab, "rebuild", NAME, "--yes")
    assert vm.shell(f"cat {MIN_TTL_FILE}") == "1000"

    trial = MemoryTrial(vm)
    trial.prepare()
    print(f"\nLinux {vm.shell('uname -r')}", flush=True)  # noqa: T201
    trial.run_file_loads()
    guarded_leak = trial.run_leak()
    trial.set_guard(0)
    trial.run_leak()
    trial.stop_apps()

    assert "trial-leak" in guarded_leak.killed
