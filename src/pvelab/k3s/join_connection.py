"""The connection from a starting k3s to its configured server.

Source: k3s, pkg/clientaccess/token.go (getCACerts).
"""

from __future__ import annotations

import ipaddress
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from pvelab.guest.timestamps import timestamp
from pvelab.k3s.cluster import UNAVAILABLE, Refused, not_connected

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine
    from pvelab.k3s.cluster import Cluster
    from pvelab.k3s.clusters import Endpoint

PEER_PORT = 2380
_TIMEOUT = "context deadline exceeded (Client.Timeout exceeded while awaiting headers)"


def reach(guest: GuestMachine, url: str, *, is_server: bool) -> Cluster:
    """Verify the certificate of the server at a URL, and return its cluster. Raises Refused."""
    parts = urlsplit(url)
    host, port = parts.hostname or "", parts.port or 443
    wall = guest.wall(host, port)
    endpoint = None if wall else guest.surroundings.clusters.at(url)
    trouble = ""
    if not _is_address(host):
        trouble = f"dial tcp: lookup {host} on 127.0.0.53:53: no such host"
    elif wall and wall.is_silent:
        trouble = _TIMEOUT
    elif endpoint is None:
        trouble = f"dial tcp {parts.netloc}: connect: connection refused"
    elif mistrust := _find_certificate_error(guest, endpoint, host):
        trouble = f"tls: failed to verify certificate: x509: {mistrust}"
    if endpoint is None or trouble:
        check = "CA cert validation failed" if endpoint else "failed to get CA certs"
        raise not_connected(url, f'{check}: Get "{url}/cacerts": {trouble}', is_server=is_server)
    if not endpoint.is_serving:
        raise Refused(UNAVAILABLE)
    return endpoint.cluster


def has_peers(guest: GuestMachine, cluster: Cluster) -> bool:
    """Can this machine talk to the etcd of every server that runs?"""
    return not any(guest.wall(address, PEER_PORT) for address in cluster.servers)


def _find_certificate_error(guest: GuestMachine, endpoint: Endpoint, host: str) -> str:
    """Return why this machine rejects a server's certificate, or an empty string."""
    now, begins, ends = guest.now(), endpoint.cluster.founded_at, endpoint.ends.first
    if not begins <= now <= ends:
        limit = f"before {timestamp(begins)}" if now < begins else f"after {timestamp(ends)}"
        return f"certificate has expired or is not yet valid: current time {timestamp(now)} is {limit}"
    addresses = [name for name in endpoint.names if _is_address(name)]
    return "" if host in addresses else f"certificate is valid for {', '.join(addresses)}, not {host}"


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
