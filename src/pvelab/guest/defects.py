"""The defects that faults give to individual machines. They persist across reboots."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

ALL = "all"


class Defect(Enum):
    """The kinds of defects. Each value describes the defect, or the argument that `Defects.plant` takes for it."""

    SSH = "refused or hang"
    WALL = "a Wall"
    CLOCK = "seconds by which the clock is ahead"
    NO_ROUTE = "no default route"
    DEAD_ADDRESS = "the address of a gateway or DNS server that does not answer"
    STRANGER = "the Neighbour that answers ARP for an address in place of its owner"
    NO_VRRP = "a firewall drops VRRP"
    NO_PING = "a firewall drops pings to its own address"
    BLOCKED_UDP = "the UDP port that a firewall drops"
    PATH_MTU = "the size of the largest packet that reaches it"
    NO_CGROUP = "no memory cgroup"
    CONTAINERD = "containerd ends"
    APPARMOR = "apparmor_parser is missing"
    BAD_RELEASE = "the version of k3s that does not start"
    NO_IMAGES = "no registry can be reached"
    FLAPS = "a Flapping"
    SLOW = "how many seconds the first start of k3s takes"
    SLOW_BOOT = "for how many seconds it works on its disks before its network comes up"
    EMERGENCY_MODE = "its boot ends in an emergency shell"
    LATE_ADDRESS = "for how many boots an OS keeps a DHCP lease in place of its static address"
    ENDLESS_LEASE = "its DHCP leases have no end"
    CLOUD_INIT = "error, degraded or hang"
    APT_LOCK = "until how many seconds after the boot something holds dpkg's lock; 0.0: for ever"
    APT_LISTS_LOCK = "the same for the lock of apt's package lists"
    OFFLINE = "no internet"
    LEAN_IMAGE = "the image lacks rsync and cron"
    HOSTNAME = "the name that it boots with"
    BOOT_RACE = "the mount points that come from a second OS disk"
    SLOW_DISK = "how many bytes it copies in a second"


@dataclass(frozen=True, slots=True)
class FirewallRule:
    """A firewall between a machine and an address (or all) and port: packets are dropped, or rejected."""

    to: str
    port: int
    is_silent: bool

    def stops(self, host: str, port: int) -> bool:
        """Return whether this firewall blocks a connection."""
        return self.to in (ALL, host) and self.port == port


@dataclass(frozen=True, slots=True)
class Flapping:
    """A Node that becomes Ready, and after a delay is temporarily NotReady."""

    after_s: float
    for_s: float


@dataclass(slots=True)
class Defects:
    """The defects of each machine, by VM name or external host name. ALL stands for every machine."""

    _held: list[tuple[str, Defect, object]] = field(default_factory=list)

    def plant(self, machine: str, defect: Defect, how: object = True) -> Callable[[], None]:
        """Give a machine a defect, and return the function that removes it."""
        entry = (machine, defect, how)
        self._held.append(entry)
        return lambda: self._held.remove(entry) if entry in self._held else None

    def of(self, machine: str, defect: Defect) -> list[object]:
        """Return a machine's values for a defect, newest last. The result is empty if it has none."""
        return [how for name, kind, how in self._held if kind is defect and name in (ALL, machine)]

    def clear(self) -> None:
        """Remove all defects."""
        self._held.clear()
