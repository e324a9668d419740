"""Turns a clone into a VM as Ubuntu's installer leaves it. Its LVM volume is not emulated."""

from __future__ import annotations

from typing import TYPE_CHECKING

import yaml

from pvelab.guest import netplan
from pvelab.guest.boot import AGENT_S, CLOUD_INIT_OFF, LATER_BOOT

if TYPE_CHECKING:
    from pvelab.admin import Admin
    from pvelab.guest.machine import Nic
    from pvelab.proxmox.state import Vm

_CLOUD_INIT_OPTIONS = ("ide2", "ciuser", "ciupgrade", "cicustom", "sshkeys", "ipconfig0")


async def convert(admin: Admin, vm: Vm) -> None:
    """Move the network settings into the OS, and boot it without cloud-init."""
    machine = admin.site.guests.machine_in(vm)
    network = {"version": 2, "ethernets": {"ens18": _describe(machine.hardware.nics[0])}}
    text = yaml.safe_dump({"network": network})
    machine.files.provide(f"{netplan.FOLDER}/50-cloud-init.yaml", text.encode(), mode=0o600)
    machine.disk.network_seed = None
    machine.files.provide(CLOUD_INIT_OFF, b"Disabled by Ubuntu live installer after first boot.\n")

    base = f"/nodes/{vm.node}/qemu/{vm.vmid}"
    await admin.task("POST", f"{base}/status/stop")
    await admin.call("PUT", f"{base}/config", delete=",".join(key for key in _CLOUD_INIT_OPTIONS if key in vm.config))
    await admin.call("PUT", f"{base}/config", ide2="none,media=cdrom", boot=f"{vm.config['boot']};ide2;net0")
    await admin.task("POST", f"{base}/status/start")
    await admin.wait(LATER_BOOT.final_s + AGENT_S)


def _describe(nic: Nic) -> dict[str, object]:
    if nic.is_dynamic:
        return {"dhcp4": True}
    return {
        "addresses": [f"{nic.address}/{nic.prefix}"],
        "routes": [{"to": "default", "via": nic.gateway}],
        "nameservers": {"addresses": [nic.gateway]},
    }
