"""Clients of the emulator that share no code with it: requests, proxmoxer, OpenSSH's ssh, a bare socket."""

from __future__ import annotations

import socket
import subprocess
from typing import Any

import requests
from proxmoxer import ProxmoxAPI

from pvelab.lab import Lab

PATIENCE_S = 5.0


def api(lab: Lab, node: str = "", **options: Any) -> ProxmoxAPI:
    """Return a proxmoxer client with the emulator's token and CA."""
    user, _, rest = lab.env["API_TOKEN"].partition("!")
    name, _, value = rest.partition("=")
    return ProxmoxAPI(
        address(lab, node),
        port=int(lab.env["PROXMOX_PORT"]),
        user=user,
        verify_ssl=lab.env["PROXMOX_CA_BUNDLE"],
        timeout=PATIENCE_S,
        **{"token_name": name, "token_value": value} | options,
    )


def address(lab: Lab, node: str = "") -> str:
    """A node's address, by default the first one's."""
    names = [one.name for one in lab.spec.nodes]
    return lab.network.node(names.index(node) + 1 if node else 1)


def version(lab: Lab, node: str = "") -> requests.Response:
    """GET /version from a node. Raises requests' exceptions."""
    return requests.get(
        f"https://{address(lab, node)}:{lab.env['PROXMOX_PORT']}/api2/json/version",
        headers={"Authorization": f"PVEAPIToken={lab.env['API_TOKEN']}"},
        verify=lab.env["PROXMOX_CA_BUNDLE"],
        timeout=PATIENCE_S,
    )


def ssh(lab: Lab, user_and_host: str, command: str) -> subprocess.CompletedProcess[str]:
    """Run a command with OpenSSH, which checks the host key against the emulator's known_hosts."""
    trust = [f"UserKnownHostsFile={lab.env['SSH_KNOWN_HOSTS']}", "GlobalKnownHostsFile=none", "BatchMode=yes"]
    options = [word for option in (*trust, "IdentitiesOnly=yes") for word in ("-o", option)]
    key = ["-i", lab.env["SSH_KEY_PATH"], "-p", lab.env["SSH_PORT"]]
    return subprocess.run(
        ["ssh", "-F", "none", *options, *key, user_and_host, command],
        capture_output=True,
        text=True,
        timeout=PATIENCE_S,
        check=False,
    )


def knock(host: str, port: int, patience_s: float = 0.15) -> str:
    """Probe a port, and return open, refused or time-out."""
    try:
        with socket.create_connection((host, port), timeout=patience_s):
            return "open"
    except TimeoutError:
        return "time-out"
    except ConnectionRefusedError:
        return "refused"


def ended(lab: Lab, upid: Any) -> str:
    """Wait for a task in simulated time, and return its exit status."""
    assert isinstance(upid, str) and upid.startswith("UPID:")
    lab.wait_until(lambda: lab.look(lambda world: not world.tasks[upid].is_running), timeout_s=600)
    return lab.look(lambda world: world.tasks[upid].exitstatus or "")


def token_of(lab: Lab, owner: str, name: str) -> ProxmoxAPI:
    """Return a proxmoxer client for a user's existing privilege-separated token."""
    secret = lab.look(lambda world: world.tokens[f"{owner}!{name}"].secret)
    return ProxmoxAPI(
        address(lab),
        port=int(lab.env["PROXMOX_PORT"]),
        user=owner,
        token_name=name,
        token_value=secret,
        verify_ssl=lab.env["PROXMOX_CA_BUNDLE"],
        timeout=PATIENCE_S,
    )
