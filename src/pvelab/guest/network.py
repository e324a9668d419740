"""A guest in its network: the interfaces and routes that `ip` shows, and the leases of the DHCP server."""

from __future__ import annotations

import ipaddress
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from pvelab.guest.defects import Defect
from pvelab.guest.netplan import slot_of
from pvelab.guest.pod_network import CARD_MTU, find_tunnel_end
from pvelab.network import iproute
from pvelab.network.iproute import FOREVER_S, LOOPBACK, Address, Link, link_local
from pvelab.network.machines import UsageError

if TYPE_CHECKING:
    from pvelab.guest.machine import GuestMachine, Nic
    from pvelab.network.machines import Process

LEASE_S = 86_400


async def iptables(guest: GuestMachine, process: Process) -> int:
    """`iptables`, which only adds and checks NOTRACK rules. They have no effect, because a guest has no NAT."""
    match process.argv[1:]:
        case ["-w", "-t", "raw", "-A", "OUTPUT", "-d", address, "-j", "NOTRACK"]:
            guest.untracked_addresses.append(address)
            return 0
        case ["-w", "-t", "raw", "-C", "OUTPUT", "-d", address, "-j", "NOTRACK"]:
            if address in guest.untracked_addresses:
                return 0
            raise UsageError("Bad rule (does a matching rule exist in that chain?).")
    raise UsageError("only -w -t raw -A|-C OUTPUT -d ADDRESS -j NOTRACK is known here")


async def ip(guest: GuestMachine, process: Process) -> int:
    """`ip -j address show`, `ip route show [default]`, `ip neighbour show` and `ip -4 address flush label PATTERN`."""
    if process.argv[1:-1] == ["-4", "address", "flush", "label"] and process.user == "root":
        return 0  # the emulated keepalived never leaves its address behind
    topics = {
        "address": iproute.addresses(links(guest)),
        "neighbour": iproute.neighbours([*_list_gateways(guest), *list_strangers(guest)]),
        "route": _show_routes(guest),
    }
    return iproute.ip(process, topics)


async def getent(guest: GuestMachine, process: Process) -> int:
    """`getent hosts NAME`. A DNS server that answers knows every name outside of .invalid."""
    if process.argv[1:-1] != ["hosts"]:
        raise UsageError("only `hosts NAME` is known here")
    name = process.argv[-1]
    servers = {server for nic in guest.hardware.nics for server in nic.name_servers}
    is_silent = bool(servers) and servers <= set(guest.defect_values(Defect.DEAD_ADDRESS))
    if is_silent or guest.defect_values(Defect.OFFLINE) or name.endswith(".invalid"):
        return 2
    process.print(f"192.0.2.80      {name}")
    return 0


def list_strangers(guest: GuestMachine) -> list[iproute.Neighbour]:
    """Return the unrelated machines that get this guest's packets. It sends none out for an address of its own."""
    planted = [one for one in guest.defect_values(Defect.STRANGER) if isinstance(one, iproute.Neighbour)]
    vrrp = guest.surroundings.clusters.vrrp
    return [one for one in planted if guest.address not in (one.address, vrrp.holder_of(one.address))]


def _list_gateways(guest: GuestMachine) -> Iterator[iproute.Neighbour]:
    for nic in guest.hardware.nics:
        if nic.address:
            state = "FAILED" if _gateway_of(nic) in guest.defect_values(Defect.DEAD_ADDRESS) else "REACHABLE"
            yield iproute.Neighbour(_gateway_of(nic), nic.name, "02:00:00:00:00:01", state)


def _gateway_of(nic: Nic) -> str:
    return nic.gateway or nic.address.rsplit(".", 1)[0] + ".254"


def _show_routes(guest: GuestMachine) -> iproute.Topic:
    def show(process: Process, version: int | None, words: list[str]) -> int:
        for line in _routes(guest) if version != 6 else ():
            if not words or line.startswith(words[0]):
                process.print(line)
        return 0

    return show


def _routes(guest: GuestMachine) -> Iterator[str]:
    """The IPv4 routes as `ip route` prints them."""
    with_address = [nic for nic in guest.hardware.nics if nic.address]
    for nic in with_address[:1] if not guest.defect_values(Defect.NO_ROUTE) else ():
        origin = f"dhcp src {nic.address} metric 100" if nic.is_dynamic else "static"
        yield f"default via {_gateway_of(nic)} dev {nic.name} proto {origin} "
    for nic in with_address:
        network = ipaddress.ip_interface(f"{nic.address}/{nic.prefix}").network
        yield f"{network} dev {nic.name} proto kernel scope link src {nic.address} metric 100 "


def links(guest: GuestMachine) -> list[Link]:
    """The interfaces, as the machine numbers them: its cards, and those that k3s makes for its pods."""
    return [LOOPBACK, *(_card(guest, nic) for nic in guest.hardware.nics), *_pod_links(guest)]


def _card(guest: GuestMachine, nic: Nic) -> Link:
    left_s = LEASE_S - int(guest.clock.now() - guest.booted_at) % (LEASE_S // 2)
    has_end = nic.is_dynamic and not guest.defect_values(Defect.ENDLESS_LEASE)
    lease = (100 if nic.is_dynamic else 0, has_end, True, left_s if has_end else FOREVER_S)
    own = (Address(nic.address, nic.prefix, "global", *lease),) if nic.address else ()
    slot = slot_of(nic)
    names = tuple(name for name in (f"enp0s{slot}", f"ens{slot}") if name != nic.name) if nic.card else ()
    masters = guest.surroundings.clusters.vrrp.held_by(guest) if nic.address == guest.address else []
    virtual = [Address(master.address, 32, label=master.label) for master in masters]
    kube_vip = guest.surroundings.clusters.kube_vip
    if kube_vip and kube_vip.holder() == nic.address:
        virtual.append(Address(kube_vip.address, 32))
    addresses = (*own, *virtual, *((link_local(nic.mac),) if nic.is_up else ()))
    return Link(nic.name, nic.mac, addresses, is_up=nic.is_up, other_names=names)


def _pod_links(guest: GuestMachine) -> Iterator[Link]:
    """flannel's interface and the bridge of the pods, where k3s has run since the boot."""
    if end := find_tunnel_end(guest):
        mtu = CARD_MTU - end.tunnel.overhead_bytes
        yield _pod_link(end.tunnel.interface, Address(f"{end.network}.0", 32), mtu)
        yield _pod_link("cni0", Address(f"{end.network}.1", 24, has_broadcast=True), mtu)


def _pod_link(name: str, address: Address, mtu: int) -> Link:
    mac = "6e:0a:" + ipaddress.IPv4Address(address.local).packed.hex(":")
    return Link(name, mac, (address, link_local(mac)), qdisc="noqueue", mtu=mtu)


@dataclass(slots=True)
class Leases:
    """DHCP leases by client ID. That ID comes from the machine ID, so a new disk is a new client."""

    address: Callable[[int], str]
    """The n-th address of the pool, from 1."""
    _given: dict[tuple[str, str], str] = field(default_factory=dict)
    _count: int = 0

    def ask(self, machine_id: str, mac: str) -> str:
        """The address of this client: the one it had, or the next free one."""
        client = (machine_id, mac)
        if client not in self._given:
            self._count += 1
            self._given[client] = self.address(self._count)
        return self._given[client]

    def forget(self, machine_id: str, mac: str) -> None:
        """The lease of this client ends; it is given another address when it asks again."""
        self._given.pop((machine_id, mac), None)
