"""Network interfaces, and `ip` and `ping` for nodes and guests: as iproute2 6 and iputils of Debian 12 print them."""

from __future__ import annotations

import ipaddress
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from pvelab.network.machines import Process, UsageError, read_options

FOREVER_S = 4294967295
WRONG_USAGE = 255
STATES = ("REACHABLE", "STALE", "DELAY", "PROBE", "PERMANENT", "INCOMPLETE", "FAILED")


@dataclass(frozen=True, slots=True)
class Address:
    """An address of a link; `left_s` is how long it is still valid."""

    local: str
    prefix: int
    scope: str = "global"
    metric: int = 0
    is_dynamic: bool = False
    has_broadcast: bool = False
    left_s: int = FOREVER_S
    label: str = ""
    """Its alias, such as eth0:vip, if it has one."""

    def as_json(self, label: str) -> dict[str, Any]:
        """Its part of `addr_info`."""
        interface = ipaddress.ip_interface(f"{self.local}/{self.prefix}")
        shown: dict[str, Any] = {"family": "inet6" if interface.version == 6 else "inet"}
        shown |= {"local": self.local, "prefixlen": self.prefix} | ({"metric": self.metric} if self.metric else {})
        shown |= {"broadcast": str(interface.network.broadcast_address)} if self.has_broadcast else {}
        shown |= {"scope": self.scope} | ({"dynamic": True} if self.is_dynamic else {})
        shown |= {"label": self.label or label} if interface.version == 4 else {}
        return shown | {"valid_life_time": self.left_s, "preferred_life_time": self.left_s}


@dataclass(frozen=True, slots=True)
class Link:
    """A network interface with its addresses."""

    name: str
    mac: str
    addresses: tuple[Address, ...] = ()
    is_up: bool = True
    qdisc: str = "fq_codel"
    mtu: int = 1500
    master: str = ""
    other_names: tuple[str, ...] = ()

    def as_json(self, number: int, version: int | None) -> dict[str, Any]:
        """Return the link as `ip -j address` shows it, optionally for one IP version."""
        is_loopback = self.name == "lo"
        flags = [*(["LOOPBACK"] if is_loopback else ["BROADCAST", "MULTICAST"]), *["UP", "LOWER_UP"][: 2 * self.is_up]]
        state = "UNKNOWN" if is_loopback else "UP" if self.is_up else "DOWN"
        shown = {"ifindex": number, "ifname": self.name, "flags": flags, "mtu": self.mtu, "qdisc": self.qdisc}
        shown |= {"master": self.master} if self.master else {}
        shown |= {"operstate": state, "group": "default", "txqlen": 1000}
        if not version:
            kind, broadcast = ("loopback", self.mac) if is_loopback else ("ether", "ff:ff:ff:ff:ff:ff")
            shown |= {"link_type": kind, "address": self.mac, "broadcast": broadcast}
        shown |= {"altnames": list(self.other_names)} if self.other_names else {}
        return shown | {"addr_info": [one.as_json(self.name) for one in self.addresses if _is_of(version, one.local)]}


@dataclass(frozen=True, slots=True)
class Neighbour:
    """An entry of a node's neighbour table; without a MAC address while nobody has answered."""

    address: str
    device: str
    mac: str
    state: str = "REACHABLE"


LOOPBACK = Link(
    "lo",
    "00:00:00:00:00:00",
    (Address("127.0.0.1", 8, "host"), Address("::1", 128, "host")),
    qdisc="noqueue",
    mtu=65536,
)


def link_local(mac: str) -> Address:
    """The IPv6 address that Linux makes of a MAC address (EUI-64)."""
    octets = bytes.fromhex(mac.replace(":", ""))
    interface_id = bytes([octets[0] ^ 2]) + octets[1:3] + b"\xff\xfe" + octets[3:]
    return Address(str(ipaddress.IPv6Address(b"\xfe\x80" + bytes(6) + interface_id)), 64, "link")


def _is_of(version: int | None, address: str) -> bool:
    return version in (None, ipaddress.ip_address(address).version)


Topic = Callable[[Process, int | None, list[str]], int]


def ip(process: Process, topics: Mapping[str, Topic]) -> int:
    """ip [-j] [-4|-6] TOPIC [show] [...]: hands it to the topic, whose name may be cut short."""
    options = {word for word in process.argv[1:] if word.startswith("-")}
    words = [word for word in process.argv[1:] if word not in options]
    topic = next((name for name in topics if words and name.startswith(words[0])), None)
    if unknown := options - {"-j", "-4", "-6"}:
        process.print_error(f'Option "{min(unknown)}" is unknown, try "ip -help".')
        return WRONG_USAGE
    if topic is None:
        process.print_error(f'Object "{" ".join(words[:1])}" is unknown, try "ip help".')
        return 1
    version = 4 if "-4" in options else 6 if "-6" in options else None
    return topics[topic](process, version, words[2:] if words[1:2] == ["show"] else words[1:])


def addresses(links: Sequence[Link]) -> Topic:
    """`ip -j address`, for these interfaces."""

    def show(process: Process, version: int | None, words: list[str]) -> int:
        if words or "-j" not in process.argv:
            raise UsageError("only `ip -j [-4|-6] address show` is known here", WRONG_USAGE)
        rows = [link.as_json(number, version) for number, link in enumerate(links, 1)]
        process.print(json.dumps([row for row in rows if row["addr_info"] or not version], separators=(",", ":")))
        return 0

    return show


def neighbours(table: Iterable[Neighbour]) -> Topic:
    """`ip neighbour`, for this table."""

    def show(process: Process, version: int | None, words: list[str]) -> int:
        wanted = words[-1] if words else ""
        if words not in ([], [wanted], ["to", wanted]) or "-j" in process.argv:
            raise UsageError("only `ip [-4|-6] neighbour show [to ADDRESS]` is known here", WRONG_USAGE)
        for one in table:
            if wanted in ("", one.address) and _is_of(version, one.address):
                mac = "" if one.state in ("INCOMPLETE", "FAILED") else f" lladdr {one.mac}"
                process.print(f"{one.address} dev {one.device}{mac} {one.state} ")
        return 0

    return show


def ping(process: Process, devices: Iterable[str], reach: Callable[[str, str], bool]) -> int:
    """ping -c COUNT [-W SECONDS] ADDRESS[%DEVICE]; no time passes. `reach` tells if an address answers on a device."""
    options, words = read_options(process, "c:W:")
    if len(words) != 1 or not options.get("-c", "").isdigit():
        raise UsageError("only -c COUNT, -W SECONDS and one address are known here", 2)
    target, count = words[0], int(options["-c"])
    plain, _, device = target.partition("%")
    try:
        address = ipaddress.ip_address(plain)
        if device and device not in devices:
            raise ValueError(device)
    except ValueError:
        raise UsageError(f"{target}: Name or service not known", 2) from None
    answers = reach(str(address), device)
    name = f"{target}({target})" if address.version == 6 else f"{target} ({target})"
    process.print(f"PING {name} 56 data bytes\n")
    process.print(f"--- {target} ping statistics ---")
    lost = f"{count * answers} received, {0 if answers else 100}% packet loss"
    process.print(f"{count} packets transmitted, {lost}, time {(count - 1) * 1000}ms")
    return 0 if answers else 1
