"""Scenarios that need real Linux guests, because they check how its own programs handle homelab's commands.

CI runs those marked `real_guests`, which cover something that no faster test does. To run all of them:

    scripts/real-guests stories tests/e2e/rebuild/test_only_on_real_linux.py
"""

from __future__ import annotations

import json
import re
import shlex
import tarfile
from io import BytesIO
from pathlib import Path

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.on_real_linux import BOOT_ID, boot_of_member, succeeds
from support.scenarios.os_changes import not_kept
from support.scenarios.restore_small_home import with_etcd
from support.scenarios.saved_home import FIRST, lines_for_vm, volume_of
from support.scenarios.user_data import HOME, hourly_job, read
from support.scenarios.world import NAME, ONLY_PVE3, until_not_ready, vm_on

pytestmark = pytest.mark.skipif("not config.getoption('--real-guests')")

DATA = "/var/lib/homelab/data"
COPY = f"{DATA}/belongings"
CAP_SYS_RESOURCE = 24
LISTING = "cd /home; find . ! -name '.*' ! -path '*/.*' -printf '%p %y %m %u %n %l\\n' | sort"


@pytest.fixture
def homelab(lab, shared_clock, tmp_path, capfd):
    """A runner that also captures the output of ssh."""
    return Homelab(lab, shared_clock, tmp_path, capfd)


def with_one_vm(homelab: Homelab) -> None:
    succeeds(homelab, **ONLY_PVE3)


def may_grow_file_systems() -> bool:
    capabilities = re.search(r"CapBnd:\s*(\w+)", Path("/proc/self/status").read_text())[1]
    return bool(int(capabilities, 16) >> CAP_SYS_RESOURCE & 1)


@pytest.mark.real_guests
def test_cluster_is_saved_and_comes_back_on_a_new_vm_whose_pod_waits_for_its_volume(lab: Lab, homelab: Homelab) -> None:
    home = with_etcd(lab, homelab)
    home.add_volume(FIRST, "db-0")
    assert f"8 KiB on {FIRST}" in home("backup").out
    home.save()
    lab.fault("burnt-down")

    run = home.restore()

    assert run.exit_code == 0, run.text
    home.assert_is_back()
    assert lab.shell(FIRST, f"stat -c %F {volume_of('db-0')}") == "regular empty file\n"
    lab.shell(FIRST, lines_for_vm(run.err)[-1])
    assert lab.shell(FIRST, f"stat -c %F {volume_of('db-0')}") == "directory\n"


@pytest.mark.real_guests
def test_home_directory_and_mounts_are_preserved_unchanged(lab: Lab, homelab: Homelab) -> None:
    with_one_vm(homelab)
    lab.shell(
        NAME,
        f"cd {HOME}; mkdir 'my photos' share; echo a > 'my photos/Café 1'; ln 'my photos/Café 1' twice;"
        "ln -s twice link; echo b > '[2024] notes'; chown -R ubuntu: .;"
        "echo 'alias k=kubectl' >> .bashrc; fallocate -l 501M big.iso;"
        f"mkdir '/mnt/a b' /mnt/ram; echo '{HOME}/share /mnt/a\\\\040b none bind 0 0' >> /etc/fstab;"
        "echo 'tmpfs /mnt/ram tmpfs size=9m 0 0' >> /etc/fstab; systemctl daemon-reload; mount -a",
    )
    before = [line for line in lab.shell(NAME, LISTING).splitlines() if "big.iso" not in line]

    told = " ".join(succeeds(homelab, "renew", "pve3", **ONLY_PVE3).split())

    assert "kept /mnt/a b, /mnt/ram, /home" in told, told
    assert f"{HOME}/big.iso (the limit" in told
    assert lab.shell(NAME, LISTING).splitlines() == before
    assert "alias k" in read(lab, f"{HOME}/.bashrc.homelab-*")


def test_files_newer_than_the_hourly_copy_come_from_the_old_disk_of_a_paused_vm(lab: Lab, homelab: Homelab) -> None:
    with_one_vm(homelab)
    hourly_job(lab)
    lab.shell(NAME, f"cd {HOME}; mkdir 'my files'; echo late > 'my files/Café'")
    lab.shell(NAME, "mkdir /srv/app; echo x > /srv/app/state")
    lab.shell("pve3", f"qm suspend {vm_on(lab, 'pve3')[0]}")
    until_not_ready(lab, NAME)
    lab.shell("k3s-server", "systemctl stop k3s")

    told = homelab(**ONLY_PVE3).text

    assert (read(lab, f"'{HOME}/my files/Café'"), read(lab, "/srv/app/state")) == ("late", "x"), told


def test_ssh_passes_on_bytes_and_exit_codes_through_sudo(lab: Lab, homelab: Homelab) -> None:
    with_one_vm(homelab)
    lab.shell(NAME, f"printf 'one\\ntwo\\r\\n' > {HOME}/notes; chmod 600 {HOME}/notes")

    packed = homelab("ssh", NAME, f"sudo tar -cPf - --one-file-system {HOME}/notes", **ONLY_PVE3)

    with tarfile.open(fileobj=BytesIO(packed.out.encode())) as archive:
        assert archive.extractfile(f"{HOME}/notes").read() == b"one\ntwo\r\n"
    assert homelab("ssh", NAME, "sudo", "sh", "-c", shlex.quote("exit 7"), **ONLY_PVE3).exit_code == 7


def test_full_data_disk_is_reported_and_the_suggested_fix_grows_it(lab: Lab, homelab: Homelab) -> None:
    with_one_vm(homelab)
    lab.shell(NAME, f"fallocate -l $(($(df -B1 --output=avail {DATA} | tail -n 1) - 99999999)) /var/lib/rancher/large")

    run = homelab(**ONLY_PVE3)

    assert (run.exit_code, "data disk of VM" in run.err) == (3, True), run.text
    hints = r"ssh \S+ (sudo du .*)\s+To enlarge .*\s+(qm .*)\s+Then reboot .*\s+.* ssh \S+ (.*)"
    look, grow, reboot = re.search(hints, run.err).groups()
    assert f"{DATA}/var/lib/rancher" in succeeds(homelab, "ssh", NAME, look, **ONLY_PVE3)
    hourly_job(lab)
    assert read(lab, f"{COPY}/left-out") == "/home"
    if not may_grow_file_systems():
        pytest.skip("the disk was told to be full; to grow it, root needs CAP_SYS_RESOURCE")
    boot = read(lab, BOOT_ID)
    lab.shell("pve3", grow.replace("+10G", "+50G"))
    homelab("ssh", NAME, reboot, **ONLY_PVE3)
    lab.wait_until(lambda: boot_of_member(lab) not in ("", boot), 300)
    assert "disk of VM" not in succeeds(homelab, **ONLY_PVE3)


def test_large_file_with_brackets_in_its_name_does_not_exclude_all_of_home(lab: Lab, homelab: Homelab) -> None:
    with_one_vm(homelab)
    lab.shell(NAME, f"cd {HOME}; echo mine > notes; fallocate -l 2100M 'Film [2020].mkv'")

    hourly_job(lab)

    assert read(lab, f"{COPY}{HOME}/notes") == "mine"


def test_server_with_a_french_locale_is_backed_up(lab: Lab, homelab: Homelab) -> None:
    home = with_etcd(lab, homelab)
    lab.shell(FIRST, "echo LANG=fr_FR.UTF-8 > /etc/default/locale")

    home.save()


CUSTOMIZE = (
    "mkdir -p /etc/pihole '/médias/my films' /var/lib/docker/volumes/db; echo mine > /etc/pihole/custom.list;"
    "echo a > '/médias/my films/[1].mkv'; echo a > /var/lib/docker/volumes/db/data; echo '# mine' >> /etc/sudoers;"
    "echo '# mine' >> /etc/ssh/sshd_config; useradd -m anna; echo '@daily true' | crontab -;"
    "systemctl mask dpkg-db-backup.service; systemctl disable unattended-upgrades; apt-mark manual rpcbind; sync"
)
CUSTOMIZED = (
    "package rpcbind; account anna; disabled unit unattended-upgrades.service; masked unit dpkg-db-backup.service; "
    "files /etc/pihole, /etc/ssh/sshd_config, /etc/sudoers, /médias, /var/lib/docker, /var/spool/cron/crontabs/root"
)
UPDATE = (
    "DEBIAN_FRONTEND=noninteractive apt-get -qq -y install --reinstall nfs-common open-iscsi qemu-guest-agent;"
    "DEBIAN_FRONTEND=noninteractive dpkg-reconfigure openssh-server ca-certificates cron libpam-runtime; ldconfig"
)


def test_changes_on_the_os_disk_are_listed_through_a_rebuild_an_undo_and_a_renewal(lab: Lab, homelab: Homelab) -> None:
    def run(*arguments: str) -> str:
        return " ".join(succeeds(homelab, *arguments, **ONLY_PVE3).split())

    with_one_vm(homelab)
    lab.shell(NAME, UPDATE)
    updated_at = float(lab.shell(NAME, "date +%s"))
    boot = read(lab, BOOT_ID)
    lab.shell(NAME, "systemctl reboot")
    lab.wait_until(lambda: boot_of_member(lab) not in ("", boot), 300)
    assert "Not kept" not in run("plan", "--replace", NAME)
    assert json.loads(read(lab, f"{COPY}/scan.json"))["scanned_at"] > updated_at  # the shutdown ran the job

    lab.shell(NAME, CUSTOMIZE)
    assert f"Not kept: {CUSTOMIZED} " in run("plan", "--replace", NAME)
    lab.shell(NAME, "systemctl stop homelab-belongings")  # as in a shutdown, which for a real guest is a power cut
    lab.shell("pve3", f"qm stop {vm_on(lab, 'pve3')[0]}")
    until_not_ready(lab, NAME)
    assert not_kept(run()) == CUSTOMIZED
    assert lab.shell(NAME, f"tar -xzOf {DATA}/os-changes/*.tar.gz etc/pihole/custom.list") == "mine\n"

    # These shutdowns are power cuts too, so the result also warns of any change after the last scan.
    assert not_kept(run("undo", NAME, "--yes")).startswith("any change to its OS or /home in the last")
    assert read(lab, "/etc/pihole/custom.list") == "mine"
    assert not_kept(run("renew", NAME)).startswith(f"{CUSTOMIZED}; any change to its OS or /home in the last")
    assert "Not kept" not in run("plan", "--replace", NAME)
