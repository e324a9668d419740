"""Finds k3s servers among the VMs through their guest agents, for example when SSH access is refused."""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.ssh.host_keys import KeyRefused
from homelab.errors import Failed, or_none
from homelab.guest.access.address import find_routable_address, net0_mac
from homelab.guest.access.login import describe_adding_key
from homelab.guest.access.qemu_agent import GuestAgentShell
from homelab.k3s_manager.cluster.server import K3sServer
from homelab.k3s_manager.cluster.vm_membership import PARALLEL_READS
from homelab.model import TAG_AGENT, VmConfig, VmFacts, VmRow
from homelab.runtime.thread_pool import ThreadPool


class _Guest(NamedTuple):
    """A VM whose guest agent answers."""

    row: VmRow
    addresses: frozenset[str]
    net0_address: str
    config: VmConfig


def _guest_with_address(address: str, guests: Sequence[_Guest]) -> _Guest | None:
    """Return the VM with this address, or None unless exactly one VM reports it."""
    holders = [guest for guest in guests if address in guest.addresses]
    return holders[0] if len(holders) == 1 else None


class GuestAgentDiscovery(NamedTuple):
    """Finds k3s servers among the VMs by querying their guest agents for their addresses."""

    pve: Proxmox
    authorize: Callable[[VmFacts, str, str], bool] | None = None
    """`authorize_own_key`, unless the command only reads."""

    def find(self, addresses: Collection[str], uuids: Collection[str]) -> Iterator[K3sServer]:
        """Yield the VMs with one of these addresses, then the VMs with one of these UUIDs at their current address.

        Skip an address that several VMs report, and VMs whose guest agent does not respond. k3s agents are not
        asked, because each VM that waits for a server repeats this search.
        """
        guests = self._read_guests(skipped_tag=TAG_AGENT)
        for address in addresses:
            if match := _guest_with_address(address, guests):
                yield self._server(match, address)
        for guest in guests:
            if guest.config.uuid in uuids and guest.net0_address and guest.net0_address not in addresses:
                yield self._server(guest, guest.net0_address)

    def add_key(self, address: str, refused: KeyRefused) -> bool:
        """Try to authorize our SSH key on the VM at this address, and return whether another login is worth trying."""
        if self.authorize is None:
            return False
        guest = _guest_with_address(address, self._read_guests())
        vm = or_none(lambda: self.pve.vm(guest.row.node, guest.row.vmid)) if guest else None
        return vm is not None and self.authorize(vm, refused.user, address)

    def command_to_add_key(self, address: str, refused: KeyRefused) -> str:
        """Return the command that authorizes our SSH key on the VM at this address, or "" if there is no such VM."""
        guest = _guest_with_address(address, self._read_guests())
        if not guest:
            return ""
        return describe_adding_key(self.pve, guest.row.node, guest.row.vmid, guest.config, refused)

    def _server(self, guest: _Guest, address: str) -> K3sServer:
        return K3sServer(GuestAgentShell(self.pve, guest.row.node, guest.row.vmid), address)

    def _read_guests(self, skipped_tag: str = "") -> list[_Guest]:
        try:
            rows = [row for row in self.pve.cluster_vms() if not row.is_container and skipped_tag not in row.tags]
        except Failed:
            return []
        with ThreadPool(PARALLEL_READS) as pool:
            return [guest for guest in pool.map(self._read_guest, rows) if guest]

    def _read_guest(self, row: VmRow) -> _Guest | None:
        try:
            interfaces = self.pve.agent_interfaces(row.node, row.vmid)
            config = self.pve.vm_config(row.node, row.vmid)
        except Failed:
            return None
        addresses = frozenset(address for interface in interfaces for address in interface.addresses)
        return _Guest(row, addresses, find_routable_address(interfaces, net0_mac(config)), config)
