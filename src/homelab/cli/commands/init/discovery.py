"""Discovers the Proxmox hosts, and finds or prompts for the k3s cluster to join."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import PurePosixPath

from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.init.hosts import DiscoveredNode, vm_names
from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.init.storages import best_storage
from homelab.cli.commands.init.vm_layout import read_memory
from homelab.clients.proxmox.disks import read_disk_kinds
from homelab.clients.proxmox.parsers import expect_list, get_text
from homelab.clients.proxmox.tls import NODE_CERTIFICATES
from homelab.clients.ssh.host_keys import HostKey, KeyRefused, known_hosts_name
from homelab.clients.ssh.shell import SshPool
from homelab.clients.write_lock import NoLock
from homelab.config.parsers import BadValue, hosts
from homelab.errors import Failed, NodeFailed, or_none
from homelab.guest.access.address import find_known_address
from homelab.model import TAG_SERVER, ProxmoxHost, VmRow
from homelab.model.settings import Config
from homelab.runtime.invocation import command
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes
from homelab.state.trust_store import TrustStore
from homelab.vm_manager.preflight.storage import accepts_vm_disks, is_thin

NEW = "new"


@dataclass(frozen=True, slots=True)
class ClusterDiscovery:
    """Inspects the Proxmox cluster and its network through the first node."""

    prompts: Prompts
    general: Config
    """The settings from the environment."""
    shells: SshPool
    trust_store: TrustStore
    first_host: FirstNode
    find_user: Callable[[str], str] | None = None
    """Returns the user of the k3s server at an address. Without it, that is CLOUD_USER."""

    # --- nodes -----------------------------------------------------------------------------------------------

    def nodes(self, members: Sequence[ProxmoxHost]) -> list[DiscoveredNode]:
        """Return the usable nodes for a new setup. Raise NodeFailed if there are none."""
        usable = self.examined(members)
        if not usable:
            cure = (
                'In Proxmox, under Datacenter > Storage, enable the content type "Disk image" on a storage of the host.'
            )
            raise NodeFailed("cannot create any VM", "no Proxmox host has a visible storage for VM disks", cure)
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
        if self.first_host.root and not self.prompts.uses_defaults:
            self._confirm_host_keys([node for node in usable if node.name != self.first_host.name])
        return usable

    def _inspect_node(self, member: ProxmoxHost) -> DiscoveredNode | None:
        """Inspect a node. Print the reason and return None if it cannot be read or has no suitable storage."""
        pve = self.first_host.pve
        host = self.first_host.host if member.is_local else member.address or member.name
        try:
            storages = tuple(pve.storages(member.name))
            bridges = pve.bridges(member.name)
            thick = frozenset(
                storage.name
                for storage in storages
                if accepts_vm_disks(storage) and not is_thin(pve, member.name, storage)
            )
        except Failed as error:
            self.prompts.say(f"  Skipping {member.name}: {error}")
            return None

        disk_kinds = read_disk_kinds(pve, member.name, filter(accepts_vm_disks, storages))
        storage = best_storage(storages, disk_kinds)
        if storage is None:
            self.prompts.say(
                f"  Skipping {member.name}: it has no storage for VM disks, or homelab lacks the privileges to see it."
            )
            return None

        return DiscoveredNode(member.name, host, member.address, storage, bridges, storages, thick)._replace(
            disk_kinds=disk_kinds,
            vlans=or_none(lambda: pve.vlans(member.name)) or (),
            memory=or_none(lambda: read_memory(pve, member.name, self.general.policy.host_reserve_mib)),
        )

    def _confirm_host_keys(self, nodes: Sequence[DiscoveredNode]) -> None:
        """Connect over SSH to prompt for unknown host keys. Other failures are left for doctor to report."""
        for node in nodes:
            with suppress(Failed):
                self.shells.node(node.host, self.general.ssh_port).connect()

    def read_fingerprint(self, node: DiscoveredNode) -> str:
        """Return the fingerprint of a node's API certificate, as reported by the first node."""
        path = f"/nodes/{node.name}/certificates/info"
        certificates = expect_list(self.first_host.pve.link(self.first_host.name).call("GET", path), path)
        by_file = {get_text(row, "filename"): get_text(row, "fingerprint") for row in certificates}
        return next((by_file[file.name] for file in map(PurePosixPath, NODE_CERTIFICATES) if file.name in by_file), "")

    def possible_vm_names(self, node: DiscoveredNode) -> tuple[str, ...]:
        """Return the names that the node's VM may have, with the usual one last.

        On a standalone host, the first is the variant from `vm_names` that ends in a part of the host's address.
        """
        default_name, unique_name = vm_names(node)
        name = node.vm_name or default_name
        return (name.replace(default_name, unique_name, 1), name) if len(self.first_host.members) == 1 else (name,)

    # --- the k3s cluster -------------------------------------------------------------------------------------

    def check_servers(self, nodes: Sequence[DiscoveredNode], servers: str, managed: str) -> str:
        """Return `servers` for K3S_EXISTING_NODE_IP, but ask the owner if the login to the first one fails.

        `servers` come from the environment, or are the `managed` ones, which homelab created.
        """
        is_interactive = not self.prompts.uses_defaults
        if not servers or (is_interactive and self._is_usable(servers.partition(",")[0], is_own=servers == managed)):
            return servers
        return self.ask_servers(nodes, servers, managed)

    def ask_servers(self, nodes: Sequence[DiscoveredNode], default: str, managed: str) -> str:
        """Prompt for K3S_EXISTING_NODE_IP and return it. An empty string means a new cluster.

        `managed` are the servers that homelab created. A server that refuses the SSH login must be entered a second
        time to confirm it.
        """
        node_names = {address: node.name for node in nodes for address in (node.host, node.address)}

        def parsed(answer: str) -> str:
            if answer.lower() == NEW:
                return ""
            addresses = hosts(answer)
            if node := next((node_names[address] for address in addresses if address in node_names), ""):
                raise BadValue(
                    f"that is the address of the Proxmox host {node}", f'the address of a k3s server, or "{NEW}"'
                )
            return ",".join(addresses)

        question = f'Address of an existing k3s server, or "{NEW}"'
        last_failed = ""
        while True:
            servers = self.prompts.ask(question, default or NEW, parsed)
            first_server = servers.partition(",")[0]
            if (
                servers in ("", last_failed)
                or self.prompts.uses_defaults
                or self._is_usable(first_server, is_own=servers == managed)
            ):
                return servers
            last_failed = servers
            self.prompts.say("  To use that address anyway, enter it again.")

    def find_managed_servers(self) -> str:
        """Return the addresses of the running k3s servers that homelab created, for K3S_EXISTING_NODE_IP.

        Omit servers whose address is unknown. Add the host keys in their notes to the trust store, as the run that
        created them did.
        """
        running = [row for row in self.first_host.pve.cluster_vms() if row.is_running and not row.is_container]
        with ThreadPool() as pool:
            host_keys = dict(pool.map(self._address_and_key, sorted(running, key=lambda row: row.name)))
        for address, key in host_keys.items():
            if address and key:
                self.keep_host_key(address, key)
        return ",".join(filter(None, host_keys))

    def keep_host_key(self, address: str, key: str) -> None:
        """Trust the host key that Proxmox reports for a VM. A key that is invalid or cannot be stored is skipped."""
        name = known_hosts_name(address, self.general.ssh.guest_port)
        with suppress(Failed, ValueError):
            self.trust_store.keep_host_key(name, str(HostKey.parse(key)))

    def _address_and_key(self, row: VmRow) -> tuple[str, str]:
        """Return the address and host key of a managed k3s server. Each is empty if unknown, or for another VM."""
        pve = self.first_host.pve
        with suppress(Failed):
            config = pve.vm_config(row.node, row.vmid)
            if TAG_SERVER in config.tags:
                key = vm_notes.read(config).host_key
                return find_known_address(pve, row.node, row.vmid, config), key
        return "", ""

    def _is_usable(self, server: str, *, is_own: bool) -> bool:
        """Return whether an SSH login to this k3s server works. Prompt for an unknown host key, and print any error.

        A managed VM is accepted even if it lacks this machine's key, because a later command adds it.
        """
        ssh = self.general.ssh
        user = self.find_user(server) if self.find_user else self.general.guest.user
        try:
            self.shells.server(server, ssh.guest_port, user, lock=NoLock()).connect()
        except Failed as error:
            if is_own and isinstance(error, KeyRefused):
                return True
            self.prompts.show_error(error)
            return False
        return True
