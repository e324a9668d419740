"""Brings about the hazards of disruptive steps."""

from support.scenarios.world import vm_on

SECOND = "k3s-vm-pve2"
LOCK = "POST /pools"
"""The request that takes the cluster's lock, which comes after the plan and before any work."""
DRAIN = ".* drain k3s-.*"


def boot_id(lab, name):
    return lab.shell(name, "cat /proc/sys/kernel/random/boot_id")


def drains(lab):
    return sum(" drain " in request.what for request in lab.requests)


def lend(lab, slot, node="pve3", options=""):
    """Start a rescue VM with the disk that the node's VM has in this slot, and return the disk."""
    disk = vm_on(lab, node)[1]["config"][slot].split(",")[0]
    lab.shell(node, f"qm create 900 --name rescue --memory 512 --scsi1 {disk}{options}; qm start 900")
    return disk


def running_with(lab, disk):
    """Return the running VMs that have the disk attached."""
    return [
        vmid
        for vmid, vm in lab.snapshot()["vms"].items()
        if vm["status"] == "running"
        and any(key.startswith("scsi") and text.split(",")[0] == disk for key, text in vm["config"].items())
    ]


def unplug_device(lab):
    """Give the VM on pve2 a mapped USB stick, and pull it out."""
    lab.shell("pve2", "pvesh create /cluster/mapping/usb --id zigbee --map node=pve2,id=1a86:55d4")
    lab.shell("pve2", "qm set 101 --usb0 mapping=zigbee")
    lab.fault("device-unplugged", node="pve2", mapping="zigbee")
