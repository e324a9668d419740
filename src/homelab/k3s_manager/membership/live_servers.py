"""Finds out whether a k3s cluster that is to be forgotten still lives. Read-only."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field

from homelab.clients.ssh.host_keys import LoginRefused, UnknownHostKey
from homelab.clients.ssh.shell import Shell
from homelab.errors import ChangedIdentity, HomelabError, NodeFailed, Refused, Unreachable
from homelab.guest.address import known_address
from homelab.k3s_manager.cluster import ca, k3s_config
from homelab.k3s_manager.cluster.api_reader import host_in
from homelab.k3s_manager.cluster.server import API, UID, GuestByAgent, K3sServer
from homelab.k3s_manager.cluster.server_pool import Servers
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.k3s_manager.membership.join_checks import NOT_CONNECTED
from homelab.k3s_manager.service.install import CONFIG
from homelab.model import TAG_SERVER, KnownCluster, KnownServer, VmRow
from homelab.model.settings import is_address


@dataclass(slots=True)
class Survivors:
    """What was found of the cluster.

    `living` are the names of the servers that answer, by address, and `silent` those of machines on which k3s does not
    run, or is that of another cluster. `unclear` are the errors of machines that may be such servers and cannot be
    asked, by address or name.
    """

    living: dict[str, str] = field(default_factory=dict)
    silent: set[str] = field(default_factory=set)
    unclear: dict[str, HomelabError] = field(default_factory=dict)


def find_survivors(servers: Servers, known: KnownCluster | None, listed: KnownCluster | None) -> Survivors:
    """Ask all servers of the remembered cluster; if none is remembered here, the VMs that are members of one.

    `listed` is the cluster at K3S_EXISTING_NODE_IP. It is not looked for: the next run finds it there again.
    """
    found = Survivors()
    if known is None:
        _ask_members(servers, listed, found)
    elif listed is None or not _is_same(known, listed):
        pve = servers.memberships.pve
        vms = {pve.vm_config(row.node, row.vmid).uuid: row for row in servers.memberships.rows()}
        for server in known.servers:
            _ask_server(servers, known, server, found)
            if server.name not in (*found.living.values(), *found.silent) and (vm := vms.get(server.uuid)):
                found.unclear[server.name] = _off(vm)
    return found


def _is_same(known: KnownCluster, seen: KnownCluster) -> bool:
    return known.is_same_as(seen) and not known.has_other_data(seen)


def _ask_server(servers: Servers, known: KnownCluster, server: KnownServer, found: Survivors) -> None:
    """Ask a VM through its guest agent, wherever it is by now, and other machines at the addresses that they had."""
    unclear: dict[str, HomelabError] = {}
    for asked in _ways_to(servers, server, unclear):
        try:
            seen = _cluster_at(asked.remote, API)
        except Unreachable:
            continue
        except HomelabError as error:
            unclear[asked.address] = error
            continue
        if seen and _is_same(known, seen):
            found.living[asked.address] = server.name
            return
        found.silent.add(server.name)
        if isinstance(asked.remote, GuestByAgent):
            return  # it is this very machine, whoever has its old address
        unclear.pop(asked.address, None)  # what its guest agent could not tell
    found.unclear |= unclear


def _ways_to(servers: Servers, server: KnownServer, unclear: dict[str, HomelabError]) -> Iterator[K3sServer]:
    """Adds to `unclear` the machines that are there and do not let this one in."""
    yield from servers.guests.find((), {server.uuid} - {""})
    for address in filter(is_address, server.addresses):
        shell = servers.connect(address)
        try:
            shell.connect()
        except (UnknownHostKey, ChangedIdentity, LoginRefused) as error:
            unclear[address] = error
        except Unreachable:
            continue
        else:
            yield K3sServer(shell, address)


def _off(vm: VmRow) -> NodeFailed:
    """The cluster is not gone while a server of it is only switched off, as after a power cut."""
    cure = f"if it is off, on {vm.node}: qm start {vm.vmid}; then this command again"
    return NodeFailed(f"VM {vm.name} (vmid={vm.vmid}) is a server of it, and does not answer", "", cure)


def _ask_members(servers: Servers, listed: KnownCluster | None, found: Survivors) -> None:
    """Ask the VMs that are marked as members for the server in them, and for the one that they joined at."""
    pve = servers.memberships.pve
    for row in servers.memberships.rows():
        config = pve.vm_config(row.node, row.vmid)
        member = membership_of(config)
        if not member.is_member or (listed and listed.is_called(member.ca_hash)):
            continue
        if not row.is_running:
            if TAG_SERVER in config.tags:
                found.unclear[row.name] = _off(row)
            continue
        guest = GuestByAgent(pve, row.node, row.vmid)
        try:
            joined_at = k3s_config.document(CONFIG, guest.run(["cat", CONFIG]).stdout).get("server")
            for url in (API, *([str(joined_at)] if joined_at else [])):
                seen = _cluster_at(guest, url)
                if seen and not (listed and _is_same(listed, seen)):
                    address = known_address(pve, row.node, row.vmid, config) if url == API else host_in(url)
                    found.living[address] = row.name if url == API else f"the server of {row.name}"
        except HomelabError as error:
            found.unclear[row.name] = error


def _cluster_at(remote: Shell | GuestByAgent, url: str) -> KnownCluster | None:
    """The cluster whose server answers a machine at this URL; None if none listens. Raises HomelabError if unknown.

    A server that accepts the connection and does not answer in time is there: curl has printed its address.
    """
    command = ["curl", "-sfk", "-w", "%{remote_ip}", "--noproxy", "*", "--max-time", "10", f"{url}/cacerts"]
    shown = remote.run(command)
    if shown.exit_code in NOT_CONNECTED and not shown.stdout.strip():
        return None
    if not ca.fingerprints(shown.stdout):
        why = f"{url}/cacerts gives no certificate there (curl exit code {shown.exit_code})"
        raise Refused(f"{remote.where}: the k3s server does not say its cluster", why, status=shown.exit_code)
    uid = remote.run(UID).stdout.strip() if url == API else ""
    return KnownCluster(ca.cluster_ids(shown.stdout), uid=uid)
