"""Resolves the target of SSH forwarding (`ssh -J`, `-W`, `-L`), and emulates the timeouts for absent machines.

Texts and times are those of OpenSSH 9.2 on Linux 6.1: an IPv4 address without a machine is given up after 3 s, while a
connection to a link-local one is tried for 2 minutes, and succeeds if the machine comes up in the meantime.
"""

from __future__ import annotations

import ipaddress
import os
from errno import ECONNREFUSED, EHOSTUNREACH, EPERM, ETIMEDOUT

from pvelab.guest.machine import GuestMachine
from pvelab.network.addresses import Network
from pvelab.network.machines import Machine
from pvelab.network.neighbours import Neighbourhood
from pvelab.proxmox.state import Node

ITSELF = ("localhost", "127.0.0.1", "::1")
NO_NAME = "Temporary failure in name resolution"
NO_DEVICE = "Name or service not known"
NO_ROUTE = "open failed"
ARP_FAILS_AFTER_S = 3.0
RETRIES_AFTER_S = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 72.0)
"""The pauses before Linux sends the first packet of a connection again, and at last gives up."""


async def destination(
    neighbourhood: Neighbourhood, network: Network, machine: Machine, wanted: tuple[str, int]
) -> tuple[str, int]:
    """Map a requested address and port to those in the emulator. Raises OSError."""
    host, port = wanted
    if isinstance(machine, Node) and not machine.forwards_ssh:
        raise _error(EPERM)
    if host in (*ITSELF, machine.address):
        return machine.address, port
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        raise OSError(NO_NAME) from None
    if isinstance(address, ipaddress.IPv6Address):
        return await _link_local(neighbourhood, network, machine, address), port
    if not network.holds(host):
        raise OSError(NO_ROUTE)
    if isinstance(machine, GuestMachine):
        await _pass_firewall(machine, host, port)
    elif isinstance(machine, Node) and network.is_for_machines(host) and not neighbourhood.find(machine, host):
        await machine.clock.sleep(ARP_FAILS_AFTER_S)
        raise _error(EHOSTUNREACH)
    return host, port


async def _link_local(
    neighbourhood: Neighbourhood, network: Network, machine: Machine, address: ipaddress.IPv6Address
) -> str:
    """The IPv4 address of a machine on a bridge of a node."""
    device = address.scope_id
    if not device or not address.is_link_local or not isinstance(machine, Node):
        raise OSError(NO_ROUTE)
    if device not in machine.interfaces:
        raise OSError(NO_DEVICE)
    if not machine.has_ipv6:
        raise OSError(NO_ROUTE)
    plain = str(address).partition("%")[0]
    found = neighbourhood.find(machine, plain, device)
    for pause_s in RETRIES_AFTER_S:
        if found:
            break
        await machine.clock.sleep(pause_s)
        found = neighbourhood.find(machine, plain, device)
    if found is None:
        raise _error(ETIMEDOUT)
    if not network.holds(found.address):
        raise _error(ECONNREFUSED)
    return found.address


async def _pass_firewall(guest: GuestMachine, host: str, port: int) -> None:
    wall = guest.wall(host, port)
    if wall and wall.is_silent:
        await guest.clock.sleep(sum(RETRIES_AFTER_S))
    if wall:
        raise _error(ETIMEDOUT if wall.is_silent else ECONNREFUSED)


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
