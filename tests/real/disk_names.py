"""Disk names in VMs on Proxmox VE 8 and 9, from a recording or from a real kernel and udev in QEMU.

`python -m real.disk_names` boots QEMU and updates the recording.
"""

from __future__ import annotations

import json
import re
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from pvelab.guest.disks import Plugged
from real.container import IMAGE

RECORDING = Path(__file__).with_name("disk-names.json")
SERIAL = "homelab-data"
DISKS = (("scsi1", ""), ("scsi20", SERIAL), ("virtio1", ""), ("virtio2", SERIAL), ("sata1", SERIAL), ("ide1", SERIAL))
"""Slots and serials."""
RELEASES = ("8", "9")
_PROPERTIES = ("ID_BUS", "ID_SERIAL", "ID_SERIAL_SHORT", "ID_SCSI_SERIAL")
_SECTORS_IN_A_MIB = 2048
Names = dict[str, Any]


def recorded() -> dict[str, dict[str, Names]]:
    """By release and slot: the serial that lsblk shows, the links in /dev/disk/by-id, and udev's properties."""
    return json.loads(RECORDING.read_text())


def udev_rule(disk: Plugged) -> str:
    """Return the udev rule that gives a loop device the recorded properties and links of such a disk."""
    slot = next(slot for slot, serial in DISKS if slot.startswith(disk.bus) and bool(serial) == bool(disk.serial))
    seen = recorded()["9" if disk.has_device_id else "8"][slot]
    parts = [f'ENV{{{name}}}="{value}"' for name, value in seen["properties"].items()]
    parts += [f'SYMLINK+="disk/by-id/{link}"' for link in seen["links"]]
    return ", ".join(parts).replace(slot, disk.slot).replace(SERIAL, disk.serial)


def ask_qemu(release: str) -> dict[str, Names]:
    """Boot a VM with DISKS. Each is 1 MiB larger than the previous one, so that its size identifies it."""
    words = ["qemu-system-x86_64", "-accel", "tcg", "-m", "512", "-nographic", "-nodefaults", "-no-user-config"]
    words += ["-serial", "stdio", "-no-reboot", "-kernel", str(IMAGE / "vmlinuz"), "-initrd", str(IMAGE / "initrd")]
    words += ["-append", f"console=ttyS0 quiet panic=1 mitigations=off no_timer_check disks={len(DISKS)}"]
    with tempfile.TemporaryDirectory() as folder:
        for size_mib, (slot, serial) in enumerate(DISKS, start=1):
            image = Path(folder, slot)
            image.write_bytes(bytes(size_mib << 20))
            words += ["-drive", f"file={image},if=none,id=drive-{slot},format=raw"]
            words += [word for device in qemu_devices(release, slot, serial) for word in ("-device", device)]
        done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, timeout=600)
    said = (done.stdout + done.stderr).decode(errors="replace").replace("\r", "")
    assert "@end" in said, said[-2000:]
    found = {}
    for sectors, serial, lines in re.findall(r"^@disk (\d+) ?(.*)\n((?:@property .*\n)*)", said, re.MULTILINE):
        seen = dict(re.findall(r"@property (\w+)=(.*)", lines))
        found[DISKS[int(sectors) // _SECTORS_IN_A_MIB - 1][0]] = {
            "lsblk": serial,
            "links": sorted(re.findall(r"/by-id/(\S+)", seen.get("DEVLINKS", ""))),
            "properties": {name: seen[name] for name in _PROPERTIES if name in seen},
        }
    return found


def qemu_devices(release: str, slot: str, serial: str) -> Iterator[str]:
    """Return the QEMU arguments that Proxmox uses. Source: qemu-server, PVE/QemuServer/DriveDevice.pm.

    From machine version 10.0 on, which a VM without `machine:` has on Proxmox VE 9, a SCSI disk gets a device ID.
    """
    bus = slot.rstrip("0123456789")
    number, drive = slot.removeprefix(bus), f"drive=drive-{slot},id={slot}" + (f",serial={serial}" if serial else "")
    if bus == "scsi":
        yield f"virtio-scsi-pci,id=virtioscsi{number}"
        device_id = f",device_id=drive-{slot}" if release == "9" else ""
        yield f"scsi-hd,bus=virtioscsi{number}.0,channel=0,scsi-id=0,lun={number},{drive}{device_id}"
    elif bus == "virtio":
        yield f"virtio-blk-pci,{drive}"
    elif bus == "sata":
        yield "ahci,id=ahci0,multifunction=on"
        yield f"ide-hd,bus=ahci0.{number},{drive}"
    else:
        yield f"ide-hd,bus=ide.{int(number) // 2},unit={int(number) % 2},{drive}"


if __name__ == "__main__":
    RECORDING.write_text(json.dumps({one: ask_qemu(one) for one in RELEASES}, indent=2, sort_keys=True) + "\n")
