"""Checks before a VM joins: its host name, clock and routes, and the connections between the etcd members."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from email.utils import parsedate_to_datetime
from types import MappingProxyType
from typing import NamedTuple

from homelab.clients.ssh.shell import Shell, run_all
from homelab.errors import NodeFailed
from homelab.k3s_manager.cluster import ca, versions
from homelab.k3s_manager.cluster.parsers import EtcdMember
from homelab.k3s_manager.cluster.server import GuestByAgent
from homelab.k3s_manager.cluster.server_pool import Servers
from homelab.k3s_manager.service.readiness import PACE
from homelab.model import K3sNode
from homelab.runtime.clock import Clock, Wait, wait_for
from homelab.runtime.invocation import command
from homelab.runtime.urls import with_port

# --- the VM itself ----------------------------------------------------------------------------------------------------


BOOT_TIMEOUT_S = 60
"""For a VM that has just booted to set its clock and get its network and default route."""
PACE_S = 5
MAX_SKEW_S = 30
ROUTES = tuple(("ip", family, "route", "show", "default") for family in ("-4", "-6"))
TIME = ("date", "+%s")
CURL_ERRORS: Mapping[int, str] = MappingProxyType(
    {
        0: "what answers is no k3s server",
        6: "its name is not known there",
        7: "the connection is refused",
        22: "what answers is no k3s server",
        28: "no answer in time",
        35: "what answers is no k3s server",
        127: "curl is not installed there",
    }
)
"""Exit codes of curl. Source: curl(1)."""
CURL_CURES: Mapping[int, str] = MappingProxyType(
    {
        6: "set K3S_SERVER_URL to https://, the server's address in the VM's network, and :6443",
        127: "in the VM: sudo apt install curl",
    }
)


class Expected(NamedTuple):
    """What a VM has to report: its name, and these CA fingerprints at `server_url`."""

    name: str
    server_url: str
    authorities: frozenset[str]


class VmState(NamedTuple):
    """What a VM reports about itself, and the CA fingerprints that it gets from the server.

    `ahead_s` is how far its clock is ahead of the server's; 0 if that is not known.
    """

    name: str
    has_route: bool
    curl_code: int
    ahead_s: float
    authorities: frozenset[str]


def check_vm(shell: Shell, wanted: Expected, clock: Clock) -> None:
    """Raise NodeFailed unless k3s can be installed in the VM. Waits for errors that may go away after a boot."""
    deadline = clock.now() + BOOT_TIMEOUT_S
    while True:
        state = read_vm_state(shell, wanted.server_url)
        _check_identity(state, wanted)
        error = _temporary_error(state, wanted)
        if error is None:
            return
        if clock.now() >= deadline:
            raise error
        clock.sleep(PACE_S)


def read_vm_state(shell: Shell, server_url: str) -> VmState:
    """Source: hostname, date, ip route; GET /cacerts on the server, which needs no authentication."""
    name, *routes = run_all(shell, [["hostname"], *ROUTES])
    before = shell.run(TIME).stdout
    shown = shell.run(["curl", "-sfik", "--noproxy", "*", "--max-time", "10", f"{server_url}/cacerts"])
    after = shell.run(TIME).stdout
    return VmState(
        name.stdout.strip(),
        any(route.stdout.strip() for route in routes),
        shown.exit_code,
        _ahead_s(before, after, shown.stdout),
        ca.fingerprints(shown.stdout),
    )


def _ahead_s(before: str, after: str, response: str) -> float:
    """The VM's clock minus the `Date` header of a response that arrived between `before` and `after`; else 0."""
    dated = re.search(r"^date: (.+?)\s*$", response, re.MULTILINE | re.IGNORECASE)
    try:
        server_s = parsedate_to_datetime(dated[1] if dated else "").timestamp()
        return max(int(before) - server_s, 0.0) + min(int(after) - server_s, 0.0)
    except ValueError:
        return 0.0


def _check_identity(state: VmState, wanted: Expected) -> None:
    """Raise NodeFailed if the VM has the wrong host name, or reaches another cluster."""
    if state.name != wanted.name:
        raise NodeFailed(
            f"{wanted.name}: the VM calls itself {state.name or '(nothing)'}",
            "it would join under the wrong name",
            f"in the VM: sudo hostnamectl set-hostname {wanted.name}; then run again",
        )
    if state.authorities and not state.authorities & wanted.authorities:
        raise NodeFailed(
            f"{wanted.name}: another cluster answers in the VM at {wanted.server_url}",
            "the CA that it shows there is not that of the cluster it is to join",
            "check K3S_SERVER_URL and NETWORK_IFACES_n, and whether another machine has that address too",
        )


def _temporary_error(state: VmState, wanted: Expected) -> NodeFailed | None:
    if not state.has_route:
        return NodeFailed(
            f"{wanted.name}: the VM has no default route",
            "k3s does not start without one",
            "check DHCP; or set CLOUD_IP_CONFIG_n with gw=, and make the VM anew: "
            + command(f"--replace {wanted.name}"),
        )
    if not state.authorities:
        cure = CURL_CURES.get(
            state.curl_code,
            "check the bridge in NETWORK_IFACES_n, and firewalls between the VM and K3S_EXISTING_NODE_IP; if the VM "
            "reaches the server at another address only, set K3S_SERVER_URL",
        )
        return NodeFailed(
            f"{wanted.name}: the k3s server cannot be reached from the VM",
            f"{wanted.server_url}/cacerts: {CURL_ERRORS.get(state.curl_code, f'curl exit code {state.curl_code}')}",
            cure,
        )
    skew_s = abs(state.ahead_s)
    if skew_s > MAX_SKEW_S:
        return NodeFailed(
            f"{wanted.name}: the clock of the VM is {skew_s:.0f} s {'fast' if state.ahead_s > 0 else 'slow'}",
            f"compared with that of {wanted.server_url}; certificates and tokens are refused then",
            "timedatectl on both shows which of them is wrong; let it reach a time server (NTP, UDP port 123)",
        )
    return None


def check_vpn(shell: Shell, name: str) -> None:
    """Raise NodeFailed unless the VM has the VPN by which the members of this cluster reach one another."""
    if not shell.run(["stat", "-L", "-c", "%n", "/usr/bin/tailscale", "/usr/local/bin/tailscale"]).stdout.strip():
        raise NodeFailed(
            f"{name}: the VM has no Tailscale",
            "the members of this cluster reach one another by it (vpn-auth)",
            f"install it: {shell.login} 'curl -fsSL https://tailscale.com/install.sh | sudo sh'; then run again",
        )


# --- the other servers ------------------------------------------------------------------------------------------------


PORTS = (2379, 2380)
PEERS_TIMEOUT_S = 15
"""For etcd on a server that is just restarting."""
TIMED_OUT = 28
NOT_CONNECTED = frozenset({6, 7, TIMED_OUT})
"""Exit codes of curl if there was no connection. Where there was one, it has also printed an address."""
CURE = "open ports 2379 and 2380 between all servers, in both directions (Proxmox firewall, ufw)"


def check_peers(shell: Shell, name: str, members: Iterable[EtcdMember], clock: Clock) -> None:
    """Raise TimedOut unless the VM can connect to these etcd members at all of their URLs."""
    urls = sorted({url for member in members for url in member.urls})
    what = f"{name}: etcd on the other servers cannot be reached from the VM"
    wait = Wait(what, PEERS_TIMEOUT_S, clock, CURE, PACE)
    wait_for(lambda: _failed_probes(shell, urls, NOT_CONNECTED), lambda found: not found, wait, ", ".join)


def check_reached_by_peers(servers: Servers, shell: Shell, name: str, clock: Clock) -> None:
    """Raise TimedOut if a firewall drops connections from the current server to the VM's etcd ports.

    A refused connection is fine, since nothing listens there yet.
    """
    urls = [f"https://{with_port(shell.machine.host, port)}" for port in PORTS]
    what = f"{name}: its etcd could not be reached from the other servers"
    wait = Wait(what, PEERS_TIMEOUT_S, clock, CURE, PACE)

    def look() -> tuple[str, ...]:
        return servers.ask(lambda server: _failed_probes(server.remote, urls, {TIMED_OUT}))

    wait_for(look, lambda found: not found, wait, ", ".join)


def check_release(name: str, release: str, nodes: tuple[K3sNode, ...]) -> None:
    """Raise NodeFailed if a former server, which keeps its k3s, has an etcd that must not join those of the others.

    A new server needs no check: it gets the lowest release of the servers.
    """
    others = [
        node for node in nodes if node.is_etcd and node.name != name and not versions.may_join(release, node.version)
    ]
    if others:
        raise NodeFailed(
            f"{name} has a k3s that is too new for the other servers",
            f"the etcd in {release} would bring back servers that were removed long ago, and stop the cluster: "
            f"{others[0].name} runs {others[0].version}",
            f"upgrade the other servers first: {command('upgrade')}; then run again",
        )


def _failed_probes(remote: Shell | GuestByAgent, urls: Sequence[str], codes: Collection[int]) -> tuple[str, ...]:
    """Request the URLs from a machine. Returns one text for each that ends with one of these curl exit codes."""
    results = run_all(remote, [probe(url) for url in urls])
    found = ((url, result.exit_code) for url, result in zip(urls, results, strict=True) if not result.stdout.strip())
    return tuple(f"{url} from {remote.where}: {CURL_ERRORS[code]}" for url, code in found if code in codes)


def probe(url: str) -> list[str]:
    """The curl command that prints the other machine's address if there was a connection.

    Its exit code does not tell: an etcd without its quorum accepts connections and never answers, and then curl ends as
    behind a firewall.
    """
    limits = ["--connect-timeout", "3", "--max-time", "5"]
    return ["curl", "-sko", "/dev/null", "-w", "%{remote_ip}", "--noproxy", "*", *limits, url]
