"""Decides what has to change so that the k3s servers share the address in K3S_VIP, or none if it is not set."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from homelab.model import K3sFacts, K3sNode, NodeFacts, VmFacts
from homelab.model.settings import NodeConfig
from homelab.model.vm_record import KEEPALIVED_VERSION, VirtualIp

ROUTER_IDS = range(1, 256)


def has_in_certificate(node: K3sNode, address: str) -> bool:
    """Check whether the running k3s of a server was started with this address in tls-san."""
    names = (node.settings or {}).get("tls-san")
    return isinstance(names, list) and any(address in str(name).split(",") for name in names)


class Member(NamedTuple):
    """A VM in `.env`, its k3s Node, and the virtual IP that its notes record. None means missing or unknown."""

    facts: NodeFacts
    node: K3sNode | None
    record: VirtualIp | None
    is_starting: bool = False
    """The VM is down, but the run brings it up before it changes the virtual IP."""

    @property
    def config(self) -> NodeConfig:
        return self.facts.config

    @property
    def vm(self) -> VmFacts | None:
        return self.facts.vm

    @property
    def name(self) -> str:
        return self.config.vm_name

    @property
    def settings(self) -> Mapping[str, object]:
        return (self.node.settings if self.node else None) or {}

    @property
    def is_server(self) -> bool:
        return self.node is not None and self.node.is_server

    @property
    def has_flannel(self) -> bool:
        return self.settings.get("flannel-backend") != "none"

    @property
    def is_running(self) -> bool:
        return self.is_starting or (self.vm is not None and self.vm.is_running)

    @property
    def is_available(self) -> bool:
        return self.is_running and self.node is not None and (self.is_starting or self.node.is_ready)

    @property
    def has_old_files(self) -> bool:
        return self.record is not None and self.record.version < KEEPALIVED_VERSION

    def has_certificate(self, address: str) -> bool:
        return self.node is not None and has_in_certificate(self.node, address)

    def is_recorded(self, address: str) -> bool:
        return self.record is not None and self.record.address == address

    def is_set_up(self, address: str) -> bool:
        """Check whether the current OS runs keepalived for this address, and the certificate has it."""
        drive = self.vm.config.system_drive if self.vm else None
        is_current = self.record is not None and drive is not None and self.record.volume == drive.volume
        return is_current and self.is_recorded(address) and self.has_certificate(address)


def describe_member(facts: NodeFacts, record: VirtualIp | None, k3s_facts: K3sFacts) -> Member:
    """Match a VM with its Node by system UUID, or by name if the VM could not be examined."""
    node = k3s_facts.node(facts.k3s_name)
    return Member(facts, node if facts.vm is None or node == k3s_facts.node_of(facts.vm) else None, record)


class VirtualIpPlan(NamedTuple):
    """The changes for one run. `address` is empty if no virtual IP is wanted."""

    address: str
    servers: tuple[Member, ...] = ()
    set_up: tuple[Member, ...] = ()
    """The servers that get keepalived, or another address for it."""
    remove: tuple[Member, ...] = ()
    deferred: tuple[Member, ...] = ()
    """The VMs that need a change which this run does not make."""
    why_deferred: str = ""
    is_disruptive: bool = False
    """k3s restarts, or an address is given up."""
    update: tuple[Member, ...] = ()
    """The servers that have the address, but with the files of an earlier homelab."""

    @property
    def restart(self) -> tuple[Member, ...]:
        """The servers whose k3s must restart to add the address to its certificate."""
        return tuple(server for server in self.set_up if not server.has_certificate(self.address))

    @property
    def router_id(self) -> int | None:
        """The VRRP router ID that a server already uses for the address, or None if the address is new."""
        records = (server.record for server in self.servers if server.record and server.is_recorded(self.address))
        return next((record.router_id for record in records), None)

    @property
    def has_changes(self) -> bool:
        """Whether a VM differs from K3S_VIP. One that only needs an update does not."""
        return bool(self.set_up or self.remove)


def plan_virtual_ip(address: str, members: Sequence[Member], limit: str, included: Collection[int]) -> VirtualIpPlan:
    """Plan the changes to the VMs whose numbers are `included`.

    `limit` says why this run may not restart k3s or give up an address, and is empty if it may. Such a change is made
    on all servers or on none.
    """
    needed = _plan_all_changes(address, members)

    obstacle = limit
    if address and not obstacle:
        obstacle = _describe_unavailable(needed.servers)
    if needed.is_disruptive and obstacle:
        return VirtualIpPlan(address, needed.servers, deferred=(*needed.set_up, *needed.remove), why_deferred=obstacle)

    return needed._replace(
        set_up=tuple(server for server in needed.set_up if server.is_available and server.config.number in included),
        update=tuple(server for server in needed.update if server.is_available and server.config.number in included),
        remove=tuple(member for member in needed.remove if member.is_running and member.config.number in included),
    )


def _plan_all_changes(address: str, members: Sequence[Member]) -> VirtualIpPlan:
    """Return every change that is needed, whether or not this run can make it."""
    servers = tuple(member for member in members if member.is_server)
    recorded = tuple(member for member in members if member.record)
    if not address:
        return VirtualIpPlan(address, servers, remove=recorded, is_disruptive=bool(recorded))

    outdated = tuple(server for server in servers if not server.is_set_up(address))
    agents = tuple(member for member in recorded if member.node and not member.is_server)
    update = tuple(server for server in servers if server.is_set_up(address) and server.has_old_files)

    restarts_k3s = any(not server.has_certificate(address) for server in outdated)
    gives_up_address = any(server.record and not server.is_recorded(address) for server in outdated)
    is_disruptive = restarts_k3s or gives_up_address
    return VirtualIpPlan(address, servers, set_up=outdated, remove=agents, is_disruptive=is_disruptive, update=update)


def _describe_unavailable(servers: Sequence[Member]) -> str:
    names = [server.name for server in servers if not server.is_available]
    verb = "is" if len(names) == 1 else "are"
    return f"{', '.join(names)} {verb} not Ready" if names else ""


def choose_router_id(address: str, taken: Iterable[int]) -> int | None:
    """Return the first free VRRP router ID, counting from the last number of the address. None if all are taken.

    Two clusters in one /24 network therefore differ even if one of them is off while the other is set up.
    """
    first = int(address.rpartition(".")[2])
    free = set(ROUTER_IDS).difference(taken)
    return min(free, key=lambda number: (number < first, number), default=None)  # after 255, it continues at 1
