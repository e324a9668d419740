"""Installs, inspects and removes the keepalived that holds the virtual IP in the VM of a k3s server.

Its configuration is on the data disk, so that a rolled-back OS cannot claim an address that has changed since.
After a change to that file or to the scripts, raise KEEPALIVED_VERSION.
"""

import json
from ipaddress import IPv4Address, IPv4Interface
from typing import NamedTuple

from homelab.clients.proxmox.interfaces import LIST_INTERFACES, VIRTUAL_IP_LABEL
from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner, get_text, put_private_file, put_short_files
from homelab.clients.ssh.shell import Shell
from homelab.config.virtual_ip import FREE_ADDRESS_CURE
from homelab.errors import Misunderstood, NodeFailed, join_hints, run_hint
from homelab.guest.access.login import MountedShell
from homelab.guest.files import read_file
from homelab.guest.files.scan_os_disk import KEEPALIVED_FLAG
from homelab.guest.system import apt, systemd
from homelab.runtime.clock import Clock

PACKAGE = "keepalived"
UNIT = "homelab-vip.service"
UNIT_FILE = f"/etc/systemd/system/{UNIT}"
K3S_UNIT_DROP_IN = "/etc/systemd/system/k3s.service.d/homelab-vip.conf"
CONFIG_FILE = "/etc/rancher/homelab/keepalived.conf"
CHECK_SCRIPT = "/var/lib/homelab/check-vip.sh"
FOLLOW_SCRIPT = "/var/lib/homelab/follow-vip-interface.sh"
PENALTY_FILE = "/run/homelab-vip-penalty"
SCAN_PROGRAM = "/var/lib/homelab/scan_os_disk.py"
USER_CONFIG_FILE = "/etc/keepalived/keepalived.conf"
LISTEN_S = 3
"""How long to listen for other VRRP routers. By default, they advertise every second."""
ELECTION_S = 8
"""How long the servers need to agree on a holder: one check, three advertisements and a margin."""
STEP_TIMEOUT_S = 60


class Interface(NamedTuple):
    """A network interface of a VM, with one of its own addresses."""

    name: str
    address: IPv4Interface


class Advertisement(NamedTuple):
    """What a VRRP router on the network announces."""

    sender: str
    router_id: int
    addresses: tuple[str, ...]


class Instance(NamedTuple):
    """The settings of keepalived on one server."""

    address: str
    router_id: int
    interface: str
    data_dir: str
    has_flannel: bool
    node_name: str


def render_config(instance: Instance) -> str:
    """Return keepalived.conf. The address stays where it is until that server fails, or another has a lower penalty."""
    network = "flannel" if instance.has_flannel else "no-flannel"
    return f"""\
# Written by homelab for K3S_VIP.
global_defs {{
    enable_script_security
    script_user root
}}
vrrp_script k3s_ready {{
    # keepalived 2.3 ignores a check below /bin, which is a symbolic link.
    script "/usr/bin/sh {CHECK_SCRIPT} '{instance.data_dir}' {network} {instance.node_name} {PENALTY_FILE}"
    interval 2
    timeout 5
    # While etcd elects a leader, the check fails on all servers, but apps still work.
    # If k3s stops, systemd stops keepalived without this delay.
    fall 15
    rise 1
    init_fail
}}
track_file penalty {{
    file {PENALTY_FILE}
    weight -1
    init_file 0
}}
vrrp_instance k3s_api {{
    state BACKUP
    interface {instance.interface}
    virtual_router_id {instance.router_id}
    priority 100
    advert_int 1
    # If two servers take the address at once, this makes the winner correct the clients' ARP entries.
    higher_prio_send_advert true
    virtual_ipaddress {{
        {instance.address}/32 dev {instance.interface} label {instance.interface[:11]}{VIRTUAL_IP_LABEL}
    }}
    track_script {{
        k3s_ready
    }}
    track_file {{
        penalty
    }}
}}
"""


def find_interface(shell: Shell, name: str, address: str) -> Interface:
    """Return the interface in whose subnet the virtual IP is. Raise NodeFailed if there is none, or it is taken."""
    wanted = IPv4Address(address)
    interfaces = _read_interfaces(shell, name)
    what = f"cannot use {address} as the virtual IP"
    for interface in interfaces:
        network = interface.address.network
        if wanted == interface.address.ip:
            raise NodeFailed(what, f"it is the address of {name}", FREE_ADDRESS_CURE)
        if network.network_address < wanted < network.broadcast_address:
            return interface
    subnets = ", ".join(str(interface.address.network) for interface in interfaces)
    raise NodeFailed(
        what,
        f"it is not a host address in a subnet of {name} ({subnets or 'none'})",
        FREE_ADDRESS_CURE,
    )


def _read_interfaces(shell: Shell, name: str) -> list[Interface]:
    """Return the VM's own IPv4 addresses, without the virtual IP and those of the pod network."""
    try:
        return [
            Interface(row["ifname"], IPv4Interface((entry["local"], entry["prefixlen"])))
            for row in json.loads(shell.run(LIST_INTERFACES).stdout)
            if not row["ifname"].startswith(("lo", "cni", "flannel", "cilium"))
            for entry in row["addr_info"]
            if entry["family"] == "inet" and not entry.get("label", "").endswith(VIRTUAL_IP_LABEL)
        ]
    except (ValueError, KeyError, TypeError) as error:
        cure = run_hint("To see its output, run:", f"{shell.ssh_command} ip -j address show")
        raise Misunderstood(f"cannot read the addresses of {name}", "ip printed no valid JSON", cure) from error


def holds(shell: Shell, address: str) -> bool:
    """Check whether the VM has the virtual IP now. Raises Failed."""
    interfaces = checked.output(SudoRunner(shell), LIST_INTERFACES, _vip_error(shell), timeout_s=STEP_TIMEOUT_S)
    return f'"local":"{address}"' in interfaces


def refuse_other_keepalived(shell: Shell, name: str) -> None:
    """Raise NodeFailed if the user runs or has configured keepalived in the VM."""
    is_running = systemd.is_active(shell, PACKAGE)
    if is_running or get_text(shell, USER_CONFIG_FILE):
        raise NodeFailed(
            f"cannot set up the virtual IP on {name}",
            "the VM already runs keepalived" if is_running else f"keepalived is configured in {USER_CONFIG_FILE}",
            join_hints(
                "To keep using your own keepalived, remove K3S_VIP and set K3S_SERVER_URL to its address.",
                run_hint(
                    "To let homelab manage the address, run:",
                    f"{shell.ssh_command} 'sudo systemctl disable --now keepalived; "
                    f"sudo mv {USER_CONFIG_FILE} {USER_CONFIG_FILE}.old'",
                ),
            ),
        )


def listen(shell: Shell, interface: Interface) -> list[Advertisement]:
    """Return the VRRP routers that advertise on the interface's network. Raises Failed."""
    command = ["python3", "-I", "-", str(interface.address.ip), str(LISTEN_S)]
    program = read_file("listen_vrrp.py").encode()
    output = checked.output(SudoRunner(shell), command, _vip_error(shell), stdin=program, timeout_s=STEP_TIMEOUT_S)
    try:
        return [Advertisement(sender, int(number), tuple(listed)) for sender, number, listed in json.loads(output)]
    except (ValueError, TypeError) as error:
        what = f"{shell.where}: cannot check which VRRP router IDs are in use"
        raise Misunderstood(what, "the check printed no valid JSON", "Run again.") from error


def install(shell: Shell, name: str, clock: Clock) -> None:
    """Install the package, which starts nothing, and keep it out of the OS scan. Raises Failed."""
    flag = "homelab installed keepalived for K3S_VIP.\n"
    put_short_files(SudoRunner(shell), {SCAN_PROGRAM: read_file("scan_os_disk.py"), KEEPALIVED_FLAG: flag})
    if missing := apt.install(shell, [PACKAGE], clock):
        cure = run_hint(
            "Check that the VM can reach the Ubuntu archive, then run again:",
            f"{shell.ssh_command} sudo apt-get update",
        )
        raise NodeFailed(f"cannot install keepalived in {name}", missing[PACKAGE], cure)


def start(shell: MountedShell, instance: Instance) -> None:
    """Configure and (re)start keepalived. k3s must be running. Raises Failed."""
    root = SudoRunner(shell)
    files = {
        CHECK_SCRIPT: read_file("check-vip.sh"),
        FOLLOW_SCRIPT: read_file("follow-vip-interface.sh"),
        UNIT_FILE: read_file(UNIT),
        K3S_UNIT_DROP_IN: read_file("homelab-vip.conf"),
    }
    put_short_files(root, files)

    error = _vip_error(shell)
    # The drop-in that releases the address must not be lost in a power cut.
    checked.output(root, ["sync", *files], error, timeout_s=STEP_TIMEOUT_S)
    checked.output(root, ["systemctl", "daemon-reload"], error, timeout_s=STEP_TIMEOUT_S)

    put_private_file(root, CONFIG_FILE, render_config(instance).encode())
    checked.output(root, ["systemctl", "restart", UNIT], error, timeout_s=STEP_TIMEOUT_S)


def require_running(shell: Shell, name: str) -> None:
    """Raise NodeFailed if keepalived has exited since `start`."""
    if not systemd.is_active(shell, UNIT):
        raise NodeFailed(f"cannot update keepalived on {name}", "it does not keep running", log_hint(shell.ssh_command))


def remove(shell: MountedShell) -> None:
    """Release the address and remove what `start` wrote. The package stays. Raises Failed."""
    root = SudoRunner(shell)
    error = _vip_error(shell)
    checked.output(root, ["rm", "-f", CONFIG_FILE], error, timeout_s=STEP_TIMEOUT_S)
    if get_text(shell, UNIT_FILE) is not None:
        checked.output(root, ["systemctl", "stop", UNIT], error, timeout_s=STEP_TIMEOUT_S)
    files = (UNIT_FILE, K3S_UNIT_DROP_IN, CHECK_SCRIPT, FOLLOW_SCRIPT)
    checked.output(root, ["rm", "-f", *files], error, timeout_s=STEP_TIMEOUT_S)
    checked.output(root, ["systemctl", "daemon-reload"], error, timeout_s=STEP_TIMEOUT_S)


def log_hint(ssh_command: str) -> str:
    return run_hint("To see the log of keepalived, run:", f"{ssh_command} sudo journalctl -u {UNIT}")


def _vip_error(shell: Shell) -> checked.BuildError:
    return checked.node_failed(f"{shell.where}: cannot manage the virtual IP", log_hint(shell.ssh_command))
