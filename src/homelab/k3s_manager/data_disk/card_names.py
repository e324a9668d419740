"""Keeps k3s on its network card, which Ubuntu's installer calls ens18 and a cloud image eth0."""

import re

from homelab.clients.proxmox.interfaces import LIST_INTERFACES, parse_interfaces
from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, get_text, replace_text
from homelab.clients.ssh.shell import Shell
from homelab.model import VmConfig

SETTINGS_DIRS = ("/etc/systemd/system", "/etc/default", "/etc/rancher/k3s")
FLAG = re.compile(r"(flannel-iface\W+)([\w.-]+)")
FIRST_SLOT = 18
"""The PCI slot of net0, which the next cards follow. Source: qemu-server, PCI.pm."""


def find_card(interface: str) -> str:
    """Return the option in Proxmox, such as net0, of the card that an OS calls by this name, or "" if it is no card."""
    if numbered := re.fullmatch(r"eth(\d+)", interface):
        return f"net{numbered[1]}"
    if by_slot := re.fullmatch(r"en(?:p[06])?s(1[89]|2[0-3])", interface):  # a q35 machine has them on bus 6
        return f"net{int(by_slot[1]) - FIRST_SLOT}"
    return ""


def update_flannel_interface(shell: Shell, vm_config: VmConfig) -> list[str]:
    """Give `flannel-iface` the name that its card has on this OS, and return a note on each edit. Raises Failed."""
    search = ["grep", "-rlsF", "flannel-iface", *SETTINGS_DIRS]
    paths = checked.query(SudoRunner(shell), search, accept=checked.exit_codes(1, 2)).stdout.splitlines()
    if not paths:
        return []
    interfaces = parse_interfaces(checked.query(shell, LIST_INTERFACES).stdout)

    def update(flag: re.Match[str]) -> str:
        before_name, name = flag.groups()
        if any(interface.name == name for interface in interfaces):
            return flag[0]
        mac = vm_config.macs.get(find_card(name))
        return before_name + next((interface.name for interface in interfaces if interface.mac == mac), name)

    notes = []
    for path in sorted(paths):
        text = get_text(shell, path) or ""
        if (updated := FLAG.sub(update, text)) != text:
            replace_text(SudoRunner(shell), path, updated)
            notes.append(
                f"{vm_config.name}: updated flannel-iface in {path}, because this OS names the card differently"
            )
    return notes
