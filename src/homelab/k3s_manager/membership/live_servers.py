"""Checks whether a k3s cluster that is about to be forgotten is still running. Read-only."""

from collections.abc import Iterator
from dataclasses import dataclass, field

from homelab.clients.ssh import checked
from homelab.clients.ssh.host_keys import LoginRefused, UnknownHostKey
from homelab.clients.ssh.shell import Shell
from homelab.errors import ChangedIdentity, Failed, HomelabError, NodeFailed, Refused, Unreachable, run_hint
from homelab.guest.access.address import find_known_address
from homelab.guest.access.qemu_agent import GuestAgentShell
from homelab.k3s_manager.cluster import ca, k3s_config
from homelab.k3s_manager.cluster.api_reader import host_of_url
from homelab.k3s_manager.cluster.server import API, UID, K3sServer
from homelab.k3s_manager.cluster.server_pool import ServerPool
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.k3s_manager.membership.join_checks import NOT_CONNECTED
from homelab.k3s_manager.service.install import CONFIG
from homelab.model import TAG_SERVER, KnownCluster, KnownServer, VmRow
from homelab.model.settings import is_address


@dataclass(slots=True)
class LiveServers:
    """The state of each server of the cluster."""

    living: dict[str, str] = field(default_factory=dict)
    """The names of the servers that answer, by address."""
    silent: set[str] = field(default_factory=set)
    """The names of the machines on which k3s is not running, or belongs to another cluster."""
    unclear: dict[str, HomelabError] = field(default_factory=dict)
    """The error for each machine that may be a server but cannot be queried, by address or name."""


def find_live_servers(servers: ServerPool, known: KnownCluster | None, listed: KnownCluster | None) -> LiveServers:
    """Query all servers of the saved cluster or, if none is saved on this machine, the VMs that are marked as nodes.

    `listed` is the cluster at K3S_EXISTING_NODE_IP. It is ignored, because the next run finds it there again.
    """
    result = LiveServers()
    if known is None:
        _query_member_vms(servers, listed, result)
    elif listed is None or not _is_same(known, listed):
        pve = servers.memberships.pve
        rows_by_uuid = {pve.vm_config(row.node, row.vmid).uuid: row for row in servers.memberships.rows()}
        for server in known.servers:
            _query_server(servers, known, server, result)
            has_answered = server.name in (*result.living.values(), *result.silent)
            if not has_answered and (row := rows_by_uuid.get(server.uuid)):
                result.unclear[server.name] = _server_down_error(row)
    return result


def _is_same(known: KnownCluster, other: KnownCluster) -> bool:
    return known.is_same_as(other) and not known.is_recreated_with_same_ca(other)


def _query_server(servers: ServerPool, known: KnownCluster, server: KnownServer, result: LiveServers) -> None:
    """Add one server's state to `result`. Query a VM through its guest agent, and other machines at saved addresses."""
    errors: dict[str, HomelabError] = {}
    for connection in _connections_to(servers, server, errors):
        try:
            cluster = _identify_cluster_at(connection.remote, API)
        except Unreachable:
            continue
        except Failed as error:
            errors[connection.address] = error
            continue

        if cluster and _is_same(known, cluster):
            result.living[connection.address] = server.name
            return
        result.silent.add(server.name)
        if connection.uses_guest_agent:
            return  # this is the right machine, whatever now has its old address
        errors.pop(connection.address, None)  # SSH has answered what the guest agent could not
    result.unclear |= errors


def _connections_to(servers: ServerPool, server: KnownServer, errors: dict[str, HomelabError]) -> Iterator[K3sServer]:
    """Yield each available connection to the server. Add the machines that answer but refuse a login to `errors`."""
    yield from servers.guests.find((), {server.uuid} - {""})
    for address in filter(is_address, server.addresses):
        shell = servers.connect(address)
        try:
            shell.connect()
        except (UnknownHostKey, ChangedIdentity, LoginRefused) as error:
            errors[address] = error
        except Unreachable:
            continue
        else:
            yield K3sServer(shell, address)


def _server_down_error(row: VmRow) -> NodeFailed:
    """Return the error for a server VM that does not answer. It may only be powered off, as after a power cut."""
    cure = run_hint(
        f"If the VM is off, start it and run this command again. On {row.node}, run:", f"qm start {row.vmid}"
    )
    return NodeFailed(f"VM {row.name} (vmid={row.vmid}) is a server of the cluster and is not responding", "", cure)


def _query_member_vms(servers: ServerPool, listed: KnownCluster | None, result: LiveServers) -> None:
    """Add to `result` the servers that run in the VMs marked as nodes, and the servers that those VMs joined."""
    pve = servers.memberships.pve
    for row in servers.memberships.rows():
        config = pve.vm_config(row.node, row.vmid)
        membership = membership_of(config)
        if not membership.is_member or (listed and listed.has_ca_prefix(membership.ca_hash)):
            continue
        if not row.is_running:
            if TAG_SERVER in config.tags:
                result.unclear[row.name] = _server_down_error(row)
            continue

        guest = GuestAgentShell(pve, row.node, row.vmid)
        try:
            text = checked.query(guest, ["cat", CONFIG], accept=checked.missing_paths).stdout
            joined_at = k3s_config.parse_config_file(CONFIG, text).get("server")
            urls = [API, str(joined_at)] if joined_at else [API]  # API is the server in the VM itself
            for url in urls:
                cluster = _identify_cluster_at(guest, url)
                if cluster and not (listed and _is_same(listed, cluster)):
                    address = find_known_address(pve, row.node, row.vmid, config) if url == API else host_of_url(url)
                    result.living[address] = row.name if url == API else f"the server that {row.name} joined"
        except Failed as error:
            result.unclear[row.name] = error


def _identify_cluster_at(remote: Shell | GuestAgentShell, url: str) -> KnownCluster | None:
    """Return the cluster that a machine reaches at this URL, or None if nothing listens.

    Raises Failed if that is unknown. A server that accepts the connection but times out counts as present, which
    shows in the address that curl prints.
    """
    command = ["curl", "-sfk", "-w", "%{remote_ip}", "--noproxy", "*", "--max-time", "10", f"{url}/cacerts"]
    response = remote.run(command)
    if response.exit_code in NOT_CONNECTED and not response.stdout.strip():
        return None
    if not ca.fingerprints(response.stdout):
        why = f"{url}/cacerts returned no certificate (curl exit code {response.exit_code})"
        raise Refused(f"{remote.where}: cannot identify the cluster of the k3s server", why, status=response.exit_code)
    uid = remote.run(UID).stdout.strip() if url == API else ""
    return KnownCluster(ca.cluster_ids(response.stdout), uid=uid)
