"""Helpers for scenarios in which the hosts are upgraded to Proxmox VE 9."""

from __future__ import annotations

import re
import shlex

from pvelab.lab import Lab
from support.scenarios.world import k3s, system_disk, vm_on

ON_8 = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_homelab-data"
BEFORE_K3S = "/var/lib/homelab/before-k3s.sh"
NOTE = "homelab: data disk mounted by UUID"


def as_made_by_1_0_0(lab: Lab, *names: str) -> None:
    """Make the VMs locate their data disk as homelab 1.0.0 did, which works on Proxmox VE 8."""
    resize = r"(?m)^findmnt .* resize2fs"
    for name in names:
        for file, pattern, before in (("/etc/fstab", "UUID=\\S+", ON_8), (BEFORE_K3S, resize, f"resize2fs {ON_8}")):
            text, count = re.subn(pattern, before, lab.shell(name, f"cat {file}"))
            assert count == 1
            text = text.replace("\\", "\\\\").replace("%", "%%")
            lab.shell(name, f"printf {shlex.quote(text)} > {file}")
        vmid, vm = vm_on(lab, name.removeprefix("k3s-vm-"))
        notes = vm["config"]["description"]
        assert NOTE in notes
        lab.shell(vm["node"], f"qm set {vmid} --description {shlex.quote(notes.replace(NOTE, ''))}")


def restart(lab: Lab, *names: str) -> None:
    """Restart the VMs, as a reboot of their hosts does."""
    for name in names:
        vmid, vm = vm_on(lab, name.removeprefix("k3s-vm-"))
        lab.shell(vm["node"], f"qm shutdown {vmid}; qm start {vmid}")


def files_that_name_the_disk(lab: Lab, name: str) -> tuple[str, str]:
    return lab.shell(name, "cat /etc/fstab"), lab.shell(name, f"cat {BEFORE_K3S}")


def identities(lab: Lab) -> tuple[object, ...]:
    """Return the identities of the k3s nodes and of each VM's OS."""
    cluster = k3s(lab)
    disks = [system_disk(vm) for vm in lab.snapshot()["vms"].values()]
    return {name: node["uid"] for name, node in cluster["nodes"].items()}, cluster["members"], disks
