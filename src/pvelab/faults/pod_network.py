"""Faults of the network between k3s nodes. They affect only pings, because no emulated pod sends anything."""

from __future__ import annotations

from typing import TYPE_CHECKING

from pvelab.catalogue import Catalogue
from pvelab.faults.guests import check_machine
from pvelab.guest.defects import ALL, Defect

if TYPE_CHECKING:
    from pvelab.site import Site

FAULTS = Catalogue("fault")


@FAULTS.add("udp-blocked")
def udp_blocked(site: Site, machine: str = ALL, port: int = 8472) -> None:
    """A firewall drops what a machine receives on a UDP port, by default that of flannel's VXLAN."""
    _plant(site, machine, Defect.BLOCKED_UDP, port)


@FAULTS.add("large-packets-dropped")
def large_packets_dropped(site: Site, machine: str = ALL, mtu: int = 1400) -> None:
    """The network silently drops the packets from and to a machine that are larger than `mtu`."""
    _plant(site, machine, Defect.PATH_MTU, mtu)


@FAULTS.add("ping-blocked")
def ping_blocked(site: Site, machine: str = ALL) -> None:
    """A firewall outside a machine drops pings to its own address. It cannot see those inside flannel's tunnel."""
    _plant(site, machine, Defect.NO_PING)


def _plant(site: Site, machine: str, defect: Defect, how: object = True) -> None:
    check_machine(site, machine)
    site.repairs.append(site.guests.defects.plant(machine, defect, how))
