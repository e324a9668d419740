"""Helpers for scenarios in which a rebuild preserves user data."""

from __future__ import annotations

import re

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.leaving_members import a_replica
from support.scenarios.world import NAME, ONLY_PVE3, change, create, system_disk, until_not_ready, vm_on

HOME = "/home/ubuntu"
LONGHORN = "/var/lib/longhorn"
APP = "/opt/home-assistant"
SERVER = "k3s-vm-pve1"
CRON_FILE = "/etc/cron.d/homelab-belongings"


def succeeds(homelab: Homelab, *arguments: str) -> str:
    run = homelab(*arguments, **ONLY_PVE3)
    assert run.exit_code == 0, run.text
    return " ".join(run.text.split())


def add_longhorn_disk(lab: Lab, *, by_uuid: bool = False) -> None:
    """Add a disk with a replica, and list it in fstab by its current device name, as many guides advise."""
    vmid, vm = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --scsi1 {system_disk(vm).partition(':')[0]}:1,serial=own")
    lab.wait_until(lambda: lab.shell(NAME, "ls /dev/sdc || true") == "/dev/sdc\n")
    uuid = lab.shell(NAME, "mkfs.ext4 -q /dev/sdc; blkid -p -o value -s UUID /dev/sdc").strip()
    line = f"{f'UUID={uuid}' if by_uuid else '/dev/sdc'} {LONGHORN} ext4 defaults 0 2"
    lab.shell(NAME, f"sed -i '/longhorn/d' /etc/fstab; echo '{line}' >> /etc/fstab; systemctl daemon-reload")
    lab.shell(NAME, f"umount {LONGHORN}; mount {LONGHORN} && echo precious > {LONGHORN}/replica")


def add_pod(lab: Lab, *paths: str) -> None:
    """A pod with these host paths, which may run only in the VM."""
    pod = a_replica("app")
    pod["spec"]["volumes"] = [{"name": f"v{number}", "hostPath": {"path": path}} for number, path in enumerate(paths)]
    pod["spec"]["nodeSelector"] = {"kubernetes.io/hostname": NAME}
    lab.shell("k3s-server", "k3s kubectl delete pod app || true")
    create(lab, pod)


def write(lab: Lab, name: str, text: str) -> None:
    lab.shell(NAME, f"echo {text} > {HOME}/{name}")


def read(lab: Lab, path: str) -> str:
    return lab.shell(NAME, f"cat {path} || true").strip()


def hourly_job(lab: Lab) -> None:
    """Run the hourly job, because the emulator has no cron."""
    lab.shell(NAME, read(lab, CRON_FILE).partition("* root ")[2])


def switch_off(lab: Lab, how: str) -> None:
    lab.shell("pve3", f"qm {how} {vm_on(lab, 'pve3')[0]}")
    until_not_ready(lab, NAME)


def as_made_by_1_1_0(lab: Lab) -> None:
    """Remove the hourly job, the marker and the defaults, and the line about the job in the VM's notes."""
    vmid, vm = vm_on(lab, "pve3")
    change(lab, vmid, description=re.sub(r"\n*homelab: hourly job .*", "", vm["config"]["description"]))
    lab.shell(NAME, "rm -r /var/lib/homelab/provisioned /etc/multipath /etc/sysctl.d/10-homelab-*")
    lab.shell(NAME, "systemctl disable --now homelab-belongings")
    lab.shell(
        NAME, f"rm -r {CRON_FILE} /etc/systemd/system/homelab-* /var/lib/homelab/save-* /var/lib/homelab/data/bel*"
    )
