"""Finds k3s servers among the VMs through their guest agents, as where SSH is refused."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.host_keys import KeyRefused
from homelab.errors import HomelabError
from homelab.guest.address import address_of, net0_mac
from homelab.guest.login import command_to_add_key
from homelab.k3s_manager.cluster.server import GuestByAgent, K3sServer
from homelab.k3s_manager.cluster.vm_membership import PARALLEL_READS
from homelab.model import VmConfig, VmRow
from homelab.runtime.thread_pool import Workers


class _Guest(NamedTuple):
    """A VM whose guest agent answers."""

    row: VmRow
    addresses: frozenset[str]
    net0_address: str
    config: VmConfig


def _holder(address: str, guests: Sequence[_Guest]) -> _Guest | None:
    """The VM with this address; None if several report it."""
    holders = [guest for guest in guests if address in guest.addresses]
    return holders[0] if len(holders) == 1 else None


class GuestServers(NamedTuple):
    """Finds k3s servers among the VMs by asking every guest agent for its addresses."""

    pve: Proxmox

    def find(self, addresses: Collection[str], uuids: Collection[str]) -> Iterator[K3sServer]:
        """VMs with one of these addresses, then VMs with one of these UUIDs at their current address.

        Ignores an address reported by several VMs, and VMs whose agent does not answer.
        """
        guests = self._guests()
        for address in addresses:
            if holder := _holder(address, guests):
                yield self._server(holder, address)
        for guest in guests:
            if guest.config.uuid in uuids and guest.net0_address and guest.net0_address not in addresses:
                yield self._server(guest, guest.net0_address)

    def command_to_add_key(self, address: str, refused: KeyRefused) -> str:
        """See login.command_to_add_key; empty if no VM is found at this address."""
        holder = _holder(address, self._guests())
        if not holder:
            return ""
        return command_to_add_key(self.pve, holder.row.node, holder.row.vmid, holder.config, refused)

    def _server(self, guest: _Guest, address: str) -> K3sServer:
        return K3sServer(GuestByAgent(self.pve, guest.row.node, guest.row.vmid), address)

    def _guests(self) -> list[_Guest]:
        try:
            rows = [row for row in self.pve.cluster_vms() if not row.is_container]
        except HomelabError:
            return []
        with Workers(PARALLEL_READS) as pool:
            return [guest for guest in pool.map(self._guest, rows) if guest]

    def _guest(self, row: VmRow) -> _Guest | None:
        try:
            interfaces = self.pve.agent_interfaces(row.node, row.vmid)
            config = self.pve.vm_config(row.node, row.vmid)
        except HomelabError:
            return None
        addresses = frozenset(address for interface in interfaces for address in interface.addresses)
        return _Guest(row, addresses, address_of(interfaces, net0_mac(config)), config)
