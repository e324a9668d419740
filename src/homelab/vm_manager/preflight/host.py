"""Checks a host's release, clock and memory, and the SSH keys for its VM. Read-only."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.private_keys import LoginKeys
from homelab.errors import HomelabError, NodeFailed, NotThere, Problem
from homelab.model import HostStatus, NodePlan, VmRow
from homelab.model.settings import GuestConfig, NodeConfig, Policy
from homelab.planning import vm_spec
from homelab.runtime.clock import Clock

# --- release, clock, memory -------------------------------------------------------------------------------------------


MIN_PVE_VERSION = (8, 2)
MAX_KNOWN_PVE_VERSION = (9, 2)
MAX_SKEW_S = 60
"""A larger clock difference makes logs misleading, and certificates and tokens invalid."""


def check_release(node: str, host: HostStatus) -> Problem | None:
    """Return a warning for an unknown Proxmox VE release. Raise NodeFailed if it is too old."""
    release = re.match(r"(\d+)\.(\d+)", host.version)
    version = (int(release[1]), int(release[2])) if release else None
    supported = f"{_format_release(MIN_PVE_VERSION)} to {_format_release(MAX_KNOWN_PVE_VERSION)}"
    if version is None:
        return Problem(
            f"{node}: unknown release of Proxmox VE",
            f"the node reports {host.version!r}",
            "pveversion on the node shows it",
        )
    if version < MIN_PVE_VERSION:
        raise NodeFailed(
            f"{node}: Proxmox VE {host.version} is too old",
            f"{supported} are supported",
            "upgrade it (https://pve.proxmox.com/wiki/Category:Upgrade), or leave it out of .env",
        )
    if version > MAX_KNOWN_PVE_VERSION:
        return Problem(
            f"{node}: Proxmox VE {host.version} is newer than homelab knows",
            f"{supported} are known to work",
            f"update homelab; until then it treats the node like {_format_release(MAX_KNOWN_PVE_VERSION)}",
        )
    return None


def _format_release(release: tuple[int, int]) -> str:
    return ".".join(map(str, release))


def check_clock(pve: Proxmox, node: str, clock: Clock) -> Problem | None:
    """Return a warning if the host's clock differs from this machine's by MOST_SKEW_S or more."""
    before = clock.now()
    host_time = pve.host_time(node)
    ahead_s = max(host_time - clock.now(), 0.0) + min(host_time + 1 - before, 0.0)
    if abs(ahead_s) < MAX_SKEW_S:
        return None
    return Problem(
        f"{node}: its clock is {abs(ahead_s):.0f} s {'ahead of' if ahead_s > 0 else 'behind'} this machine's",
        "certificates, tokens and new VMs depend on the host's clock",
        f"if it is the host's that is wrong, on {node}: systemctl restart chrony; chronyc tracking; it has to reach a "
        "time server (NTP, UDP port 123)",
    )


def memory_mib(pve: Proxmox, policy: Policy, node: NodePlan, host: HostStatus) -> int:
    """Return the memory size for the node's VM, given the host's other guests. See `vm_spec.memory_mib`."""
    old = node.facts.vm
    return vm_spec.compute_memory_mib(
        node.config,
        host,
        reserve_mib=policy.host_reserve_mib,
        reclaimed_bytes=old.status.memory_bytes if old and old.status.status == "running" else 0,
        promised_bytes=committed_memory_bytes(pve, node.name, old.vmid if old else 0),
    )


def committed_memory_bytes(pve: Proxmox, node: str, except_vmid: int) -> int:
    """Return the total maximum memory of the node's guests that run or start on boot, except `except_vmid`.

    A stopped guest is counted if its config cannot be read.
    """
    guests = (row for row in pve.cluster_vms() if row.node == node and row.vmid != except_vmid)
    return sum(row.memory_bytes if row.is_running else _committed_to_stopped_guest(pve, row) for row in guests)


def _committed_to_stopped_guest(pve: Proxmox, row: VmRow) -> int:
    try:
        return pve.autostart_memory_bytes(row)
    except NotThere:
        return 0
    except HomelabError:
        return row.memory_bytes


TAILSCALE_DNS = "100.100.100.100"


def check_name_server(pve: Proxmox, node: NodeConfig, guest: GuestConfig) -> None:
    """Raise NodeFailed if a VM with a static address would inherit a name server that only answers on the node.

    A VM that uses DHCP gets its own name servers. The check is skipped if the token may not read the node's.
    """
    if guest.nameserver or vm_spec.static_address(node.ip_config) is None:
        return
    try:
        servers = pve.name_servers(node.name)
    except HomelabError:
        return
    if servers and all(server == TAILSCALE_DNS or server.startswith("127.") or server == "::1" for server in servers):
        raise NodeFailed(
            f"{node.name}: a new VM could look up no names",
            f"it would ask the name server of the node, {' and '.join(servers)}, which answers only there",
            "set CLOUD_NAMESERVER to one in your network, such as your router",
        )


# --- SSH keys for the VM ----------------------------------------------------------------------------------------------


def check_login(node: str, guest: GuestConfig, keys: LoginKeys) -> Problem | None:
    """Raise NodeFailed if no SSH key of this machine matches the VM's public keys.

    Only return a warning if some of this machine's keys are unknown. CA keys are not checked.
    """
    accepted = guest.public_keys.split()
    if not accepted or keys.public & set(accepted) or any("cert-authority" in word for word in accepted):
        return None
    private = ", ".join(map(str, keys.files)) or "any key of this machine"
    why = f"{guest.public_keys_file} does not hold the public key of {private}"
    cure = _add_key_command(guest, keys)
    if keys.is_complete:
        raise NodeFailed(f"{node}: this machine could not log in to the VM", why, cure)
    return Problem(f"{node}: this machine may be unable to log in to the VM", why, cure)


def _add_key_command(guest: GuestConfig, keys: LoginKeys) -> str:
    """Return the command that appends the missing key to the file, whose last line may lack a newline."""
    target = shlex.quote(str(guest.public_keys_file))
    if keys.files:
        key = keys.files[0]
        show = "cat" if key.suffix == ".pub" else "ssh-keygen -y -f"
        return f"echo >> {target}; {show} {shlex.quote(str(key))} >> {target}"
    if keys.public:
        return f"echo >> {target}; ssh-add -L >> {target}"
    return f"ssh-keygen -t ed25519; echo >> {target}; ssh-keygen -y -f ~/.ssh/id_ed25519 >> {target}"


def check_user(node: str, guest: GuestConfig, image_url: str) -> None:
    """Raise NodeFailed if cloud-init could not create the VM's user, so that nobody could log in."""
    if guest.user == "admin" and "-cloudimg-" in image_url:
        why = "Ubuntu's images have a group of that name, so that cloud-init makes no such user"
        raise NodeFailed(f"{node}: no user {guest.user} could be made in the VM", why, "set CLOUD_USER to another name")


def check_keys(node: str, guest: GuestConfig, key_path: Path | None) -> None:
    """Raise NodeFailed if there is no public key for the VM."""
    if not guest.public_keys:
        raise NodeFailed(
            f"{node}: no SSH public key for the VM",
            "none was found in ~/.ssh, and a VM without one could not be logged in to",
            f"ssh-keygen -y -f {shlex.quote(str(key_path))} > {shlex.quote(f'{key_path}.pub')}"
            if key_path and key_path.suffix != ".pub"
            else "make one with ssh-keygen -t ed25519, or set SSH_PUBKEY_PATH",
        )
