"""Moves of workload data with the real systemd, mount and rsync.

They take minutes, so CI runs only their counterparts in test_workload_data.py. To run them:

    scripts/real-guests stories tests/e2e/rebuild/test_workload_data_on_real_linux.py
"""

from __future__ import annotations

import json
import re
from shlex import quote

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.on_real_linux import succeeds
from support.scenarios.user_data import read
from support.scenarios.workload_data import (
    AWKWARD,
    DATA,
    host_path_line,
    mount_in_pod,
    moved,
    read_files,
    states,
    write_files,
    write_state,
)
from support.scenarios.world import NAME, ONLY_PVE3, system_disk, until_not_ready, vm_on

pytestmark = pytest.mark.skipif("not config.getoption('--real-guests')")


def add_pod(lab: Lab, *paths: str) -> None:
    """Create or replace a pod with these host paths. JSON escapes keep the emulated shell from interpreting them."""
    volumes = [{"name": f"v{number}", "hostPath": {"path": path}} for number, path in enumerate(paths)]
    spec = {"nodeName": NAME, "containers": [{"name": "app", "image": "busybox"}], "volumes": volumes}
    owner = {"apiVersion": "apps/v1", "kind": "DaemonSet", "name": "app", "uid": "1", "controller": True}
    pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "app", "ownerReferences": [owner]}, "spec": spec}
    text = json.dumps(pod).replace("\\\\", "\\u005c").replace("$", "\\u0024")
    lab.shell("k3s-server", f"kubectl delete pod app || true; echo {quote(text)} | kubectl create -f -")


def test_workload_data_with_awkward_names_moves_from_a_running_and_from_a_paused_vm(lab: Lab, homelab: Homelab) -> None:
    succeeds(homelab, **ONLY_PVE3)
    first = (*AWKWARD, "/srv/a\\q #$x*")
    second = ("/usr/lib/my app", "/srv/.été [2]")
    not_data = ("/etc/ssh", "/lib/systemd", "/etc/passwd", "/mnt/ram/films")
    write_state(lab, NAME, first, "first")
    lab.shell(NAME, "mkdir /mnt/ram; echo 'tmpfs /mnt/ram tmpfs size=9m 0 0' >> /etc/fstab; chmod 600 /etc/fstab")
    lab.shell(NAME, f"echo {host_path_line('/mnt/ram/films')} >> /etc/fstab; mkdir -p {DATA}/mnt/ram/films")
    lab.shell(NAME, "systemctl daemon-reload; systemctl start /mnt/ram/films")
    add_pod(lab, *first, *not_data)

    succeeds(homelab, "--replace", NAME, **ONLY_PVE3)

    assert (moved(lab), states(lab, NAME, first)) == (set(first), {"first"})
    write_state(lab, NAME, second, "second")
    add_pod(lab, *first, "/lib/my app", second[1], *not_data)
    lab.shell("pve3", f"qm suspend {vm_on(lab, 'pve3')[0]}")
    until_not_ready(lab, NAME)

    text = succeeds(homelab, "--replace", NAME, **ONLY_PVE3)

    assert (moved(lab), states(lab, NAME, second)) == ({*first, *second}, {"second"}), text
    assert (states(lab, NAME, first), "/mnt/ram/films" in read(lab, "/etc/fstab")) == ({"first"}, False)
    assert lab.shell(NAME, f"stat -c %a /etc/fstab {DATA}/belongings/fstab").split() == ["600", "600"]


def test_move_whose_mount_fails_is_undone(lab: Lab, homelab: Homelab) -> None:
    succeeds(homelab, **ONLY_PVE3)
    paths = ("/opt/a b", "/srv/c")
    write_state(lab, NAME, paths, "first")
    add_pod(lab, *paths)
    lab.shell(NAME, "ln -s /dev/null /etc/systemd/system/srv-c.mount")
    before = read(lab, "/etc/fstab")

    run = homelab("--replace", NAME, **ONLY_PVE3)

    assert (run.exit_code, "cannot move the k3s data" in run.err) == (3, True), run.text
    assert (read(lab, "/etc/fstab"), " /opt/a" in read(lab, "/proc/mounts")) == (before, False)
    lab.wait_until(lambda: lab.shell(NAME, "systemctl is-active k3s k3s-agent || true").split().count("active") == 1)


def test_single_files_and_a_read_only_directory_survive_on_a_running_and_on_a_paused_vm(
    lab: Lab, homelab: Homelab
) -> None:
    succeeds(homelab, **ONLY_PVE3)
    database = "/var/lib/my app/app.db"
    files = (database, "/etc/app.conf", "/var/lib/pages/index")
    describe = f"stat -c '%n %a %u' {' '.join(map(quote, files))}"
    write_files(lab, files, "first")
    lab.shell(NAME, f"chown 1234 {quote(database)} /etc/app.conf; chmod 640 {quote(database)} /etc/app.conf")
    before = lab.shell(NAME, describe)
    mount_in_pod(lab, (database,), ("/etc/app.conf", "/var/lib/pages", "/etc/apt"))

    succeeds(homelab, "--replace", NAME, **ONLY_PVE3)

    assert (read_files(lab, files), lab.shell(NAME, describe)) == ({"first"}, before)
    assert moved(lab) == {database, "/var/lib/pages"}
    lab.shell(NAME, "sed -i s/first/edited/ /etc/app.conf")  # it is no mount point, so it can be replaced

    files = (*files, f"{database}-wal", "/etc/other.db")
    write_files(lab, files, "second")
    mount_in_pod(lab, ("/var/lib/my app", "/etc/other.db"), ("/etc/app.conf", "/var/lib/pages"))
    lab.shell("pve3", f"qm suspend {vm_on(lab, 'pve3')[0]}")
    until_not_ready(lab, NAME)

    text = succeeds(homelab, "--replace", NAME, **ONLY_PVE3)

    assert (read_files(lab, files), lab.shell(NAME, describe)) == ({"second"}, before), text
    assert moved(lab) == {"/var/lib/my app", "/etc/other.db", "/var/lib/pages"}

    write_files(lab, files, "third")
    succeeds(homelab, "undo", NAME, "--yes", **ONLY_PVE3)
    assert read_files(lab, files) == {"third"}


def test_mount_and_password_from_a_snippet_outlast_it_and_undo_does_not_run_it_again(
    lab: Lab, homelab: Homelab
) -> None:
    succeeds(homelab, **ONLY_PVE3)
    vmid, vm = vm_on(lab, "pve3")
    snippet = {
        "bootcmd": ["touch /run/bootcmd-has-run"],
        "write_files": [{"path": "/etc/app.conf", "content": "snippet"}],
        "runcmd": ["head -c 16 /dev/urandom | base64 > /etc/app.password"],
        "mounts": [["tmpfs", "/mnt/ram", "tmpfs", "size=9m"], ["LABEL=media", "/mnt/media", "ext4"]],
    }
    lab.shell("pve3", "pvesm set local --content iso,vztmpl,backup,snippets,import; mkdir -p /var/lib/vz/snippets")
    lab.shell("pve3", f"echo {quote(f'#cloud-config{chr(10)}{json.dumps(snippet)}')} > /var/lib/vz/snippets/own.yaml")
    lab.shell("pve3", f"qm set {vmid} --cicustom vendor=local:snippets/own.yaml")
    succeeds(homelab, "rebuild", NAME, "--yes", **ONLY_PVE3)

    lab.shell("pve3", f"qm set {vmid} --scsi1 {system_disk(vm).partition(':')[0]}:1,serial=media")
    find_disk = "lsblk -dnpo NAME,SERIAL | awk '$2 == \"media\" {print $1}'"
    lab.wait_until(lambda: lab.shell(NAME, find_disk))
    lab.shell(NAME, f"mkfs.ext4 -q -L media $({find_disk}); udevadm trigger --settle; mount -L media /mnt/media")
    write_files(lab, ("/mnt/media/photo", "/etc/app.conf"), "owner")
    password = read(lab, "/etc/app.password")
    assert re.search(r"LABEL=media\s+/mnt/media.*comment=cloudconfig", read(lab, "/etc/fstab"))

    text = succeeds(homelab, "rebuild", NAME, "--yes", **ONLY_PVE3)

    assert "is left out, because it runs commands" in text
    assert (read(lab, "/mnt/media/photo"), " /mnt/ram " in read(lab, "/proc/mounts")) == ("owner", True)
    assert password in lab.shell(NAME, f"tar -xOf $(ls {DATA}/os-changes/* | tail -n 1) etc/app.password")
    assert "/etc/app.password" in text

    lab.shell("pve3", f"qm set {vmid} --searchdomain other.lan")  # gives the old OS a new instance ID
    succeeds(homelab, "undo", NAME, "--yes", **ONLY_PVE3)

    assert "done" in lab.shell(NAME, "cloud-init status --wait; ls /run/bootcmd-has-run")
    assert len(lab.shell(NAME, "ls /var/lib/cloud/instances").split()) == 2
    assert (read_files(lab, ("/mnt/media/photo", "/etc/app.conf")), read(lab, "/etc/app.password")) == (
        {"owner"},
        password,
    )
