"""A VPN that the owner has set up by hand. k3s waits for its interface on any OS that lacks it."""

from pvelab.lab import Lab
from support.scenarios.world import address


def depend_on_vpn(lab: Lab, name: str) -> None:
    """Make the VM's k3s use the VPN from its next start on."""
    lab.shell(name, "mkdir /etc/wireguard; echo '[Interface]' > /etc/wireguard/wg0.conf")
    settings = f"flannel-iface: wg0\nnode-ip: {address(lab, name)}"
    lab.shell(name, f"echo '{settings}' >> /etc/rancher/k3s/config.yaml")
