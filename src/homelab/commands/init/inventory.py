"""The part of `init` that finds, or asks for, the nodes, an address for each VM, and the k3s cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from typing import NamedTuple

from homelab.cli import CREATE_CLUSTER
from homelab.commands.init.connection import FirstNode
from homelab.commands.init.prompts import Prompts
from homelab.commands.init.proposal import FindHolders, FoundNode, best_storage, free_addresses, ip_config, vm_names
from homelab.config.parsers import BadValue, hosts
from homelab.errors import HomelabError, NodeFailed
from homelab.model import TAG_SERVER, Member, VmRow
from homelab.preflight.addresses import Guest, all_guests, holder_of, neighbours
from homelab.program import command
from homelab.remote.host_keys import HostKey, KeyRefused, host_name
from homelab.remote.ssh import Shells
from homelab.settings import Config, is_address
from homelab.state import notes
from homelab.state.known import TrustStore
from homelab.ubuntu.address import known_address
from homelab.vm_spec import static_address
from homelab.workers import Workers

DHCP, NEW = "dhcp", "new"
PINGS_AT_ONCE = 8


class Addresses(NamedTuple):
    """`kept` are the CLOUD_IP_CONFIG_n of VMs that are there, by node; `taken` are addresses that are in use."""

    kept: Mapping[str, str]
    taken: set[str]
    find_holders: FindHolders


@dataclass(frozen=True, slots=True)
class Inventory:
    """The Proxmox cluster and its network, as seen from the first node. `general` are the environment's settings."""

    prompts: Prompts
    general: Config
    shells: Shells
    first: FirstNode

    # --- nodes -----------------------------------------------------------------------------------------------

    def nodes(self) -> list[FoundNode]:
        """All online nodes with a storage for a VM's disk, sorted by name. Raises NodeFailed if there are none."""
        members = self.first.members
        found = self.examined(members)
        if not found:
            cure = "in Proxmox, under Datacenter, Storage, let one that the node has hold disk images"
            raise NodeFailed("no VM can be made", "no node shows a storage for its disk", cure)
        if len(members) == 1:
            self.prompts.say(
                f"  {members[0].name} is in no Proxmox cluster with others. To have VMs on further machines,"
            )
            self.prompts.say(
                "  join them to it (Datacenter, Cluster), which Proxmox allows until they have VMs, and run"
            )
            self.prompts.say("  init again; or give each an .env of its own, with the same k3s server:")
            self.prompts.say(f"  {command('--env FILE init ADDRESS')}")
        return found

    def examined(self, members: Sequence[Member]) -> list[FoundNode]:
        """Those of the members that are online and have a storage for a VM's disk, sorted by name.

        Asks about the unknown host keys of nodes, so that later runs know them.
        """
        by_name = sorted(members, key=lambda member: member.name)
        online = [member for member in by_name if member.is_online or member.is_local]
        if online:
            self.prompts.say(f"Looking at {', '.join(member.name for member in online)} ...")
        with Workers() as pool:
            found = [node for node in pool.map(self._node, online) if node]
        for member in by_name:
            if member not in online:
                self.prompts.say(f"  {member.name} is off and left out. When it is back, add it: {command('init')}")
        if self.first.root and not self.prompts.takes_defaults:
            self._confirm_host_keys([node for node in found if node.name != self.first.name])
        return found

    def _node(self, member: Member) -> FoundNode | None:
        """Examine a node. Returns None, and says why, if it cannot be read or has no suitable storage."""
        pve, host = self.first.pve, self.first.host if member.is_local else member.address or member.name
        try:
            storages, bridges = tuple(pve.storages(member.name)), pve.bridges(member.name)
        except HomelabError as error:
            self.prompts.say(f"  {member.name} is left out: {error}")
            return None
        storage = best_storage(storages)
        if storage is None:
            self.prompts.say(
                f"  {member.name} is left out: it has no storage for a VM's disk, or the login may not see it"
            )
            return None
        return FoundNode(member.name, host, member.address, storage, bridges, storages)

    def _confirm_host_keys(self, nodes: Sequence[FoundNode]) -> None:
        """Connect by SSH, which asks about unknown host keys. Other failures are left to doctor."""
        for node in nodes:
            with suppress(HomelabError):
                self.shells.node(node.host, self.general.ssh_port).connect()

    # --- addresses of the VMs --------------------------------------------------------------------------------

    def addresses(self, nodes: Sequence[FoundNode]) -> Addresses:
        """What is known of the addresses in the nodes' network, and of those that their VMs have already."""
        self.prompts.say("Looking for free addresses ...")
        guests = all_guests(self.first.pve)
        by_name = {guest.row.name.lower(): guest.settings for guest in guests if not guest.row.is_container}
        vms = {node.name: by_name[name] for node in nodes for name in self._vm_names(node) if name in by_name}
        given = {name: settings.get("ipconfig0", "") for name, settings in vms.items()}
        kept = {name: text if static_address(text) else "" for name, text in given.items()}
        if kept:
            self.prompts.say(f"  The VMs of {', '.join(kept)} are there already and keep theirs.")
        taken = {address for guest in guests for address in guest.addresses}
        taken |= {address for node in nodes for address in node.addresses}
        if len(kept) < len(nodes):
            with suppress(HomelabError):
                taken |= neighbours(self.first.pve, self.first.name)
        return Addresses(kept, taken, partial(self._find_holders, guests))

    def ip_configs(self, nodes: Sequence[FoundNode]) -> Mapping[str, str]:
        """CLOUD_IP_CONFIG_n of each VM by the name of its node, as the VM has it if it is there; empty for DHCP."""
        kept, taken, find_holders = self.addresses(nodes)
        nodes = [node for node in nodes if node.name not in kept]
        if not nodes:
            return kept
        proposed = free_addresses(nodes, taken, find_holders)
        if not proposed:
            self.prompts.say("  There are none for certain: the VMs get theirs from your router, by DHCP.")
            return kept
        default, width = next(iter(proposed.values())), max(map(len, proposed))
        is_free = "nobody has" if self.first.root else "no VM has, and at which no SSH answers"
        self.prompts.explain(
            "",
            f"A k3s server has to keep its address. For the VM of each node, here is one that {is_free}:",
            *(f"  {name:<{width}}  {address}" for name, address in proposed.items()),
            "Take them out of your router's DHCP range, so that it gives them to nobody else.",
        )

        def parsed(answer: str) -> Mapping[str, str]:
            if answer.lower() == DHCP:
                return {}
            return proposed if answer == default else _addresses_from(answer, nodes, taken, find_holders)

        chosen = self.prompts.ask(f'First address for the VMs, or "{DHCP}"', default, parsed)
        if not chosen:
            self.prompts.say(f"  {CREATE_CLUSTER} will show the MAC addresses to reserve in your router.")
        return {**kept, **{node.name: ip_config(node, chosen[node.name]) for node in nodes if node.name in chosen}}

    def _vm_names(self, node: FoundNode) -> tuple[str, ...]:
        """What its VM may be called, the usual name last; see own_vm_name."""
        usual, own = vm_names(node)
        return (own, usual) if len(self.first.members) == 1 else (usual,)

    def _find_holders(self, guests: Sequence[Guest], addresses: Sequence[str]) -> list[str]:
        """For each address the machine that uses it, as seen from the first node; empty if it is free."""
        pve, node, port = self.first.pve, self.first.name, self.general.ssh.guest_port
        with Workers(PINGS_AT_ONCE) as pool:
            return list(pool.map(lambda address: holder_of(address, pve, node, port, guests), addresses))

    # --- the k3s cluster -------------------------------------------------------------------------------------

    def servers(self, nodes: Sequence[FoundNode], given: str, own: str) -> str:
        """Ask for K3S_EXISTING_NODE_IP; empty for a new cluster. The default is `given`, else homelab's `own`.

        A server that refuses the SSH login must be entered a second time to confirm it.
        """
        node_names = {address: node.name for node in nodes for address in (node.host, node.address)}

        def parsed(answer: str) -> str:
            if answer.lower() == NEW:
                return ""
            found = hosts(answer)
            if node := next((node_names[one] for one in found if one in node_names), ""):
                raise BadValue(f"that is the Proxmox node {node}", f'a server of a k3s cluster, or "{NEW}"')
            return ",".join(found)

        self.prompts.explain("", "The VMs can form a new k3s cluster, or join one that you have.")
        question = f'Address of a server of your cluster, or "{NEW}"'
        failed = ""
        while True:
            servers = self.prompts.ask(question, given or own or NEW, parsed)
            first = servers.partition(",")[0]
            if servers in ("", failed) or self.prompts.takes_defaults or self._is_usable(first, is_own=servers == own):
                return servers
            failed = servers
            self.prompts.say("  To use that address anyway, enter it again.")

    def servers_of_homelab(self, trusted: TrustStore) -> str:
        """The k3s servers that homelab made, for K3S_EXISTING_NODE_IP: running VMs whose address is known.

        The host keys in their notes are `trusted` from now on, as after a run that has made them.
        """
        rows = [row for row in self.first.pve.cluster_vms() if row.is_running and not row.is_container]
        with Workers() as pool:
            found = dict(pool.map(self._address_and_key, sorted(rows, key=lambda row: row.name)))
        for address, key in found.items():
            if address and key:
                with suppress(HomelabError, ValueError):
                    trusted.keep_host_key(host_name(address, self.general.ssh.guest_port), str(HostKey.parse(key)))
        return ",".join(filter(None, found))

    def _address_and_key(self, row: VmRow) -> tuple[str, str]:
        """Of a k3s server that homelab made; each is empty for another VM, or if it is not known."""
        pve = self.first.pve
        with suppress(HomelabError):
            config = pve.vm_config(row.node, row.vmid)
            if TAG_SERVER in config.tags:
                key = notes.host_key_in(config.notes, notes.system_id(config))
                return known_address(pve, row.node, row.vmid, config), key
        return "", ""

    def _is_usable(self, server: str, *, is_own: bool) -> bool:
        """Try an SSH login to this k3s server, which asks about an unknown host key; prints the error if it fails.

        A VM of homelab is the right one even if it lacks this machine's key: doctor names the command that adds it.
        """
        ssh, user = self.general.ssh, self.general.guest.user
        try:
            self.shells.server(server, ssh.guest_port, user).connect()
        except HomelabError as error:
            if is_own and isinstance(error, KeyRefused):
                return True
            self.prompts.show_error(error)
            return False
        return True


def _addresses_from(
    first: str, nodes: Sequence[FoundNode], taken: set[str], find_holders: FindHolders
) -> Mapping[str, str]:
    """Free addresses for the VMs, beginning with `first`. Raises BadValue if that one is not free or usable."""
    networks = dict.fromkeys(node.network for node in nodes if node.network)
    if not is_address(first) or not any(ip_address(first) in network for network in networks):
        why = "it is no address in the network of your nodes"
        raise BadValue(why, f"one in {' or '.join(map(str, networks))}, or {DHCP}")
    found = free_addresses(nodes, taken - {first}, find_holders, first)
    if first not in found.values():
        holder = find_holders([first])[0] or "a node or your router"
        raise BadValue(f"{holder} has that address", f"another one, or {DHCP}")
    if len(found) < sum(node.network is not None for node in nodes):
        raise BadValue("there are too few free ones from there on", f"a lower one, or {DHCP}")
    return found
