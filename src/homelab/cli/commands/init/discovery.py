"""Discovers, or prompts for, the Proxmox nodes, an address for each VM, and the k3s cluster to join."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import ip_address
from pathlib import PurePosixPath

from homelab.cli.command_table import CREATE_CLUSTER
from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.init.defaults import (
    DiscoveredNode,
    EnvBlock,
    FindHolders,
    allocate_addresses,
    best_storage,
    ip_config,
    vm_names,
)
from homelab.cli.commands.init.node_keys import (
    DHCP,
    ExistingNodes,
    addresses_in,
    free_numbers,
    node_block,
    with_own_values,
)
from homelab.cli.commands.init.prompts import Prompts
from homelab.clients.proxmox.parsers import expect_list, get_text
from homelab.clients.proxmox.tls import NODE_CERTIFICATES
from homelab.clients.ssh.host_keys import HostKey, KeyRefused, known_hosts_name
from homelab.clients.ssh.shell import SshPool
from homelab.config.parsers import BadValue, hosts
from homelab.errors import HomelabError, NodeFailed
from homelab.guest.address import find_known_address
from homelab.model import TAG_SERVER, ProxmoxHost, VmRow
from homelab.model.settings import Config, is_address
from homelab.planning.vm_spec import static_address
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes
from homelab.state.trust_store import TrustStore
from homelab.vm_manager.preflight.addresses import (
    GuestNetwork,
    find_address_holder,
    read_guest_networks,
    read_neighbours,
)
from homelab.vm_manager.preflight.storage import accepts_vm_disks, is_thin

NEW = "new"
MAX_PARALLEL_PINGS = 8


@dataclass(frozen=True, slots=True)
class ClusterDiscovery:
    """Inspects the Proxmox cluster and its network through the first node."""

    prompts: Prompts
    general: Config
    """The settings from the environment."""
    shells: SshPool
    trust_store: TrustStore
    first: FirstNode

    # --- nodes -----------------------------------------------------------------------------------------------

    def nodes(self, members: Sequence[ProxmoxHost]) -> list[DiscoveredNode]:
        """Return the usable nodes for a new setup. Raise NodeFailed if there are none."""
        usable = self.examined(members)
        if not usable:
            cure = (
                'In Proxmox, under Datacenter > Storage, enable the content type "Disk image" on a storage of the node.'
            )
            raise NodeFailed("cannot create any VM", "no Proxmox node has a visible storage for VM disks", cure)
        return usable

    def examined(self, members: Sequence[ProxmoxHost]) -> list[DiscoveredNode]:
        """Return the hosts that are online and have a storage for a VM disk, sorted by name.

        Prompt for unknown host keys, so that later runs trust them.
        """
        by_name = sorted(members, key=lambda member: member.name)
        online = [member for member in by_name if member.is_online or member.is_local]
        if online:
            self.prompts.say(f"Inspecting {', '.join(member.name for member in online)} ...")
        with ThreadPool() as pool:
            usable = [node for node in pool.map(self._inspect_node, online) if node]
        for member in by_name:
            if member not in online:
                self.prompts.say(
                    f"  Skipping {member.name}, which is offline. To add it when it is back online, run:\n    "
                    f"{command('init')}"
                )
        if self.first.root and not self.prompts.uses_defaults:
            self._confirm_host_keys([node for node in usable if node.name != self.first.name])
        return usable

    def _inspect_node(self, member: ProxmoxHost) -> DiscoveredNode | None:
        """Inspect a node. Print the reason and return None if it cannot be read or has no suitable storage."""
        pve = self.first.pve
        host = self.first.host if member.is_local else member.address or member.name
        try:
            storages = tuple(pve.storages(member.name))
            bridges = pve.bridges(member.name)
            thick = frozenset(
                storage.name
                for storage in storages
                if accepts_vm_disks(storage) and not is_thin(pve, member.name, storage)
            )
        except HomelabError as error:
            self.prompts.say(f"  Skipping {member.name}: {error}")
            return None
        storage = best_storage(storages)
        if storage is None:
            self.prompts.say(
                f"  Skipping {member.name}: it has no storage for VM disks, or homelab lacks the privileges to see it."
            )
            return None
        return DiscoveredNode(member.name, host, member.address, storage, bridges, storages, thick)

    def _confirm_host_keys(self, nodes: Sequence[DiscoveredNode]) -> None:
        """Connect over SSH to prompt for unknown host keys. Other failures are left for doctor to report."""
        for node in nodes:
            with suppress(HomelabError):
                self.shells.node(node.host, self.general.ssh_port).connect()

    # --- node settings ---------------------------------------------------------------------------------------

    def blocks(self, nodes: Sequence[DiscoveredNode], others: ExistingNodes) -> list[EnvBlock]:
        """Return the settings for each VM, with the next free number and an address."""
        ip_configs = self._choose_ip_configs(nodes, others) if others.have_static_addresses or not others.nodes else {}
        is_pinned = others.has_any("PROXMOX_FINGERPRINT")
        numbers = free_numbers((*others.values, *others.commented_out))
        pve = self.first.pve
        existing = {row.name.lower(): row for row in pve.cluster_vms() if not row.is_container}
        first_blocks = {node.name: others.settings_of(node.first_block) for node in nodes if node.first_block}
        blocks = []
        for number, node in zip(numbers, nodes, strict=False):
            fingerprint = self._read_fingerprint(node) if is_pinned and node.is_first_vm else ""
            row = next((existing[name] for name in reversed(self.possible_vm_names(node)) if name in existing), None)
            node = node._replace(vm_exists=row is not None)
            block = node_block(number, node, others, ip_configs.get(node.label, ""), fingerprint)
            if row and row.node == node.name:  # the storages and bridges of another host say nothing about this one
                block = with_own_values(
                    block, number, pve.vm_config(row.node, row.vmid), first_blocks.get(node.name, ())
                )
            first_blocks.setdefault(node.name, block)
            blocks.append(block)
        return blocks

    def _read_fingerprint(self, node: DiscoveredNode) -> str:
        """Return the fingerprint of a node's API certificate, as reported by the first node."""
        path = f"/nodes/{node.name}/certificates/info"
        certificates = expect_list(self.first.pve.link(self.first.name).call("GET", path), path)
        by_file = {get_text(row, "filename"): get_text(row, "fingerprint") for row in certificates}
        return next((by_file[file.name] for file in map(PurePosixPath, NODE_CERTIFICATES) if file.name in by_file), "")

    def _choose_ip_configs(self, nodes: Sequence[DiscoveredNode], others: ExistingNodes) -> dict[str, str]:
        """Return CLOUD_IP_CONFIG_n for each VM by label. An empty value means DHCP.

        An existing VM keeps its address. A new VM gets the next address after those of the other VMs. If `.env` has no
        nodes yet, prompt for the addresses.
        """
        self.prompts.say("Looking for free addresses ...")
        guests = read_guest_networks(self.first.pve)
        by_name = {guest.row.name.lower(): guest.settings for guest in guests if not guest.row.is_container}
        vms = {node.label: by_name[name] for node in nodes for name in self.possible_vm_names(node) if name in by_name}
        current = {name: settings.get("ipconfig0", "") for name, settings in vms.items()}
        ip_configs = {name: config if static_address(config) else "" for name, config in current.items()}
        if ip_configs:
            self.prompts.say(f"  The existing VMs on {', '.join(ip_configs)} keep their addresses.")
        taken = others.addresses | {member.address for member in self.first.members}
        taken |= {address for guest in guests for address in guest.addresses}
        taken |= {address for node in nodes for address in node.addresses}
        if len(ip_configs) < len(nodes):
            with suppress(HomelabError):
                taken |= read_neighbours(self.first.pve, self.first.name)
        find_holders = partial(self._find_holders, guests)
        without_vm = [node for node in nodes if node.label not in ip_configs]
        if not others.nodes:
            return ip_configs | (self._ask_addresses(without_vm, taken, find_holders) if without_vm else {})
        for node in without_vm:
            ip_configs[node.label] = others.ip_config_for(node, taken, find_holders)
            taken |= addresses_in([ip_configs[node.label]])
        return ip_configs

    def _ask_addresses(
        self, nodes: Sequence[DiscoveredNode], taken: set[str], find_holders: FindHolders
    ) -> dict[str, str]:
        proposed = allocate_addresses(nodes, taken, find_holders)
        if not proposed:
            self.prompts.say("  No address could be confirmed as free, so the VMs will use DHCP.")
            return {}
        default = next(iter(proposed.values()))
        width = max(map(len, proposed))
        free_description = "appear to be free" if self.first.root else "belong to no VM and do not respond to SSH"
        self.prompts.explain(
            "",
            f"A k3s server needs a fixed address. These addresses {free_description}:",
            *(f"  {name:<{width}}  {address}" for name, address in proposed.items()),
            "Exclude them from the DHCP range of your router, so that no other device gets them.",
        )

        def parsed(answer: str) -> Mapping[str, str]:
            if answer.lower() == DHCP:
                return {}
            return proposed if answer == default else _allocate_addresses_from(answer, nodes, taken, find_holders)

        chosen = self.prompts.ask(f'First address for the VMs, or "{DHCP}"', default, parsed)
        if not chosen:
            self.prompts.say(f"  {CREATE_CLUSTER} will show the MAC addresses to reserve in your router.")
        return {node.label: ip_config(node, chosen[node.label]) for node in nodes if node.label in chosen}

    def possible_vm_names(self, node: DiscoveredNode) -> tuple[str, ...]:
        """Return the possible names of the node's VM, with the default name last. See `vm_names`."""
        default_name, unique_name = vm_names(node)
        name = node.vm_name or default_name
        return (name.replace(default_name, unique_name, 1), name) if len(self.first.members) == 1 else (name,)

    def _find_holders(self, guests: Sequence[GuestNetwork], addresses: Sequence[str]) -> list[str]:
        """Return the machine that uses each address, as seen from the first node, or an empty string if it is free."""
        pve = self.first.pve
        node = self.first.name
        port = self.general.ssh.guest_port
        with ThreadPool(MAX_PARALLEL_PINGS) as pool:
            return list(pool.map(lambda address: find_address_holder(address, pve, node, port, guests), addresses))

    # --- the k3s cluster -------------------------------------------------------------------------------------

    def servers(self, nodes: Sequence[DiscoveredNode], configured: str, managed: str) -> str:
        """Prompt for K3S_EXISTING_NODE_IP and return it. An empty string means a new cluster.

        The default is `configured`, or otherwise the `managed` servers that homelab created. A server that refuses the
        SSH login must be entered a second time to confirm it.
        """
        node_names = {address: node.name for node in nodes for address in (node.host, node.address)}

        def parsed(answer: str) -> str:
            if answer.lower() == NEW:
                return ""
            addresses = hosts(answer)
            if node := next((node_names[address] for address in addresses if address in node_names), ""):
                raise BadValue(
                    f"that is the address of the Proxmox node {node}", f'the address of a k3s server, or "{NEW}"'
                )
            return ",".join(addresses)

        self.prompts.explain("", "The VMs can form a new k3s cluster or join an existing one.")
        question = f'Address of an existing k3s server, or "{NEW}"'
        last_failed = ""
        while True:
            servers = self.prompts.ask(question, configured or managed or NEW, parsed)
            first = servers.partition(",")[0]
            if (
                servers in ("", last_failed)
                or self.prompts.uses_defaults
                or self._is_usable(first, is_own=servers == managed)
            ):
                return servers
            last_failed = servers
            self.prompts.say("  To use that address anyway, enter it again.")

    def find_managed_servers(self) -> str:
        """Return the addresses of the running k3s servers that homelab created, for K3S_EXISTING_NODE_IP.

        Omit servers whose address is unknown. Add the host keys in their notes to the trust store, as the run that
        created them did.
        """
        running = [row for row in self.first.pve.cluster_vms() if row.is_running and not row.is_container]
        with ThreadPool() as pool:
            host_keys = dict(pool.map(self._address_and_key, sorted(running, key=lambda row: row.name)))
        for address, key in host_keys.items():
            if address and key:
                self.keep_host_key(address, key)
        return ",".join(filter(None, host_keys))

    def keep_host_key(self, address: str, key: str) -> None:
        """Trust the host key that Proxmox reports for a VM. A key that is invalid or cannot be stored is skipped."""
        name = known_hosts_name(address, self.general.ssh.guest_port)
        with suppress(HomelabError, ValueError):
            self.trust_store.keep_host_key(name, str(HostKey.parse(key)))

    def _address_and_key(self, row: VmRow) -> tuple[str, str]:
        """Return the address and host key of a managed k3s server. Each is empty if unknown, or for another VM."""
        pve = self.first.pve
        with suppress(HomelabError):
            config = pve.vm_config(row.node, row.vmid)
            if TAG_SERVER in config.tags:
                key = vm_notes.read(config).host_key
                return find_known_address(pve, row.node, row.vmid, config), key
        return "", ""

    def _is_usable(self, server: str, *, is_own: bool) -> bool:
        """Return whether an SSH login to this k3s server works. Prompt for an unknown host key, and print any error.

        A managed VM is accepted even if it lacks this machine's key, because doctor prints the command that adds it.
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


def _allocate_addresses_from(
    first: str, nodes: Sequence[DiscoveredNode], taken: set[str], find_holders: FindHolders
) -> Mapping[str, str]:
    """Return free addresses for the VMs, starting at `first`. Raise BadValue if that is in use or unsuitable."""
    networks = dict.fromkeys(node.network for node in nodes if node.network)
    if not is_address(first) or not any(ip_address(first) in network for network in networks):
        why = "it is not an address in the network of your Proxmox nodes"
        raise BadValue(why, f"an address in {' or '.join(map(str, networks))}, or {DHCP}")
    addresses = allocate_addresses(nodes, taken - {first}, find_holders, first)
    if first not in addresses.values():
        holder = find_holders([first])[0] or "a Proxmox node or your router"
        raise BadValue(f"{holder} already uses that address", f"another address, or {DHCP}")
    if len(addresses) < sum(node.network is not None for node in nodes):
        raise BadValue("there are not enough free addresses after it", f"a lower address, or {DHCP}")
    return addresses
