"""The part of `init` that finds, or asks for, the nodes, an address for each VM, and the k3s cluster."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import PurePosixPath

from homelab.cli.command_table import CREATE_CLUSTER
from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.init.defaults import (
    Block,
    FindHolders,
    FoundNode,
    best_storage,
    free_addresses,
    ip_config,
    vm_names,
)
from homelab.cli.commands.init.node_keys import DHCP, OtherNodes, addresses_in, free_numbers, node_block
from homelab.cli.commands.init.prompts import Prompts
from homelab.clients.proxmox.parsers import rows, text
from homelab.clients.proxmox.tls import NODE_CERTIFICATES
from homelab.clients.ssh.host_keys import HostKey, KeyRefused, host_name
from homelab.clients.ssh.shell import Shells
from homelab.config.parsers import BadValue, hosts
from homelab.errors import HomelabError, NodeFailed
from homelab.guest.address import known_address
from homelab.model import TAG_SERVER, Member, VmRow
from homelab.model.settings import Config, is_address
from homelab.planning.vm_spec import static_address
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import Workers
from homelab.state import vm_notes
from homelab.state.trust_store import TrustStore
from homelab.vm_manager.preflight.addresses import Guest, all_guests, holder_of, neighbours
from homelab.vm_manager.preflight.storage import is_thin, takes_disks

NEW = "new"
PINGS_AT_ONCE = 8


@dataclass(frozen=True, slots=True)
class Inventory:
    """The Proxmox cluster and its network, as seen from the first node. `general` are the environment's settings."""

    prompts: Prompts
    general: Config
    shells: Shells
    first: FirstNode

    # --- nodes -----------------------------------------------------------------------------------------------

    def nodes(self, members: Sequence[Member]) -> list[FoundNode]:
        """Like `examined`, for a home that has no others. Raises NodeFailed if there are none."""
        found = self.examined(members)
        if not found:
            cure = "in Proxmox, under Datacenter, Storage, let one that the node has hold disk images"
            raise NodeFailed("no VM can be made", "no node shows a storage for its disk", cure)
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
        pve = self.first.pve
        host = self.first.host if member.is_local else member.address or member.name
        try:
            storages = tuple(pve.storages(member.name))
            bridges = pve.bridges(member.name)
            thick = frozenset(one.name for one in storages if takes_disks(one) and not is_thin(pve, member.name, one))
        except HomelabError as error:
            self.prompts.say(f"  {member.name} is left out: {error}")
            return None
        storage = best_storage(storages)
        if storage is None:
            self.prompts.say(
                f"  {member.name} is left out: it has no storage for a VM's disk, or the login may not see it"
            )
            return None
        return FoundNode(member.name, host, member.address, storage, bridges, storages, thick)

    def _confirm_host_keys(self, nodes: Sequence[FoundNode]) -> None:
        """Connect by SSH, which asks about unknown host keys. Other failures are left to doctor."""
        for node in nodes:
            with suppress(HomelabError):
                self.shells.node(node.host, self.general.ssh_port).connect()

    # --- the lines for the nodes -----------------------------------------------------------------------------

    def blocks(self, nodes: Sequence[FoundNode], others: OtherNodes) -> list[Block]:
        """The lines for each node, with the next free numbers and an address for its VM."""
        ip_configs = self._ip_configs(nodes, others) if others.have_static_addresses or not others.nodes else {}
        is_pinned = others.has_any("PROXMOX_FINGERPRINT")
        return [
            node_block(
                number, node, others, ip_configs.get(node.name, ""), self._fingerprint(node) if is_pinned else ""
            )
            for number, node in zip(free_numbers((*others.values, *others.commented_out)), nodes, strict=False)
        ]

    def _fingerprint(self, node: FoundNode) -> str:
        """That of the certificate of a node's API, as the first node knows it."""
        path = f"/nodes/{node.name}/certificates/info"
        listed = rows(self.first.pve.link(self.first.name).call("GET", path), path)
        shown = {text(row, "filename"): text(row, "fingerprint") for row in listed}
        return next((shown[file.name] for file in map(PurePosixPath, NODE_CERTIFICATES) if file.name in shown), "")

    def _ip_configs(self, nodes: Sequence[FoundNode], others: OtherNodes) -> dict[str, str]:
        """CLOUD_IP_CONFIG_n of each VM by the name of its node; empty for DHCP.

        A VM that is there keeps its address. A new one gets the next in the row of the others; the first ones ask.
        """
        self.prompts.say("Looking for free addresses ...")
        guests = all_guests(self.first.pve)
        by_name = {guest.row.name.lower(): guest.settings for guest in guests if not guest.row.is_container}
        vms = {node.name: by_name[name] for node in nodes for name in self._vm_names(node) if name in by_name}
        given = {name: settings.get("ipconfig0", "") for name, settings in vms.items()}
        found = {name: config if static_address(config) else "" for name, config in given.items()}
        if found:
            self.prompts.say(f"  The VMs of {', '.join(found)} are there already and keep theirs.")
        taken = others.addresses | {member.address for member in self.first.members}
        taken |= {address for guest in guests for address in guest.addresses}
        taken |= {address for node in nodes for address in node.addresses}
        if len(found) < len(nodes):
            with suppress(HomelabError):
                taken |= neighbours(self.first.pve, self.first.name)
        find_holders = partial(self._find_holders, guests)
        if not others.nodes:
            new = [node for node in nodes if node.name not in found]
            return found | (self._ask_addresses(new, taken, find_holders) if new else {})
        for node in nodes:
            found[node.name] = found.get(node.name) or others.ip_config_for(node, taken, find_holders)
            taken |= addresses_in([found[node.name]])
        return found

    def _ask_addresses(self, nodes: Sequence[FoundNode], taken: set[str], find_holders: FindHolders) -> dict[str, str]:
        proposed = free_addresses(nodes, taken, find_holders)
        if not proposed:
            self.prompts.say("  There are none for certain: the VMs get theirs from your router, by DHCP.")
            return {}
        default = next(iter(proposed.values()))
        width = max(map(len, proposed))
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
        return {node.name: ip_config(node, chosen[node.name]) for node in nodes if node.name in chosen}

    def _vm_names(self, node: FoundNode) -> tuple[str, ...]:
        """What its VM may be called, the usual name last; see own_vm_name."""
        usual, own = vm_names(node)
        return (own, usual) if len(self.first.members) == 1 else (usual,)

    def _find_holders(self, guests: Sequence[Guest], addresses: Sequence[str]) -> list[str]:
        """For each address the machine that uses it, as seen from the first node; empty if it is free."""
        pve = self.first.pve
        node = self.first.name
        port = self.general.ssh.guest_port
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
        running = [row for row in self.first.pve.cluster_vms() if row.is_running and not row.is_container]
        with Workers() as pool:
            found = dict(pool.map(self._address_and_key, sorted(running, key=lambda row: row.name)))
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
                key = vm_notes.read(config).host_key
                return known_address(pve, row.node, row.vmid, config), key
        return "", ""

    def _is_usable(self, server: str, *, is_own: bool) -> bool:
        """Try an SSH login to this k3s server, which asks about an unknown host key; prints the error if it fails.

        A VM of homelab is the right one even if it lacks this machine's key: doctor names the command that adds it.
        """
        ssh = self.general.ssh
        user = self.general.guest.user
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
