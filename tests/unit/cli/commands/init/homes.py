"""Small models of Proxmox homes, in which `init` can propose VMs without the emulator."""

from types import SimpleNamespace
from typing import NamedTuple
from unittest.mock import Mock

from homelab.cli.commands.init.connection import FirstNode
from homelab.cli.commands.init.discovery import ClusterDiscovery
from homelab.cli.commands.init.node_keys import ExistingNodes
from homelab.cli.commands.init.prompts import Prompts
from homelab.cli.commands.init.proposal import Proposer
from homelab.cli.commands.init.review import Review
from homelab.clients.ssh.shell import CommandResult
from homelab.config import build_from_values, load_without_file
from homelab.errors import Refused
from homelab.model import GIB, BridgeState, HostStatus, ProxmoxHost, StorageState, VmRow

FORBIDDEN = Refused("GET", "Permission check failed", status=403)


class Storage(NamedTuple):
    name: str
    free_gib: int
    disk: str
    """Proxmox's type of the disk, or nfs."""


class Guest(NamedTuple):
    networks: str = "vmbr0"
    """Separated by spaces."""
    address: str = ""
    """That of the first card, in a /24 whose gateway ends in .1."""
    memory_gib: float = 1
    is_container: bool = False


def interface(name, subnet="", *, has_gateway=True, is_internal=False):
    """`subnet` is the first three numbers. The host's address in it is filled in later."""
    gateway = f"{subnet}.1" if subnet and has_gateway else ""
    return BridgeState(name, is_active=True, cidr=subnet, gateway=gateway, is_internal=is_internal)


class Host(NamedTuple):
    memory_gib: float = 32
    storages: tuple[Storage, ...] = (Storage("local-lvm", 340, "ssd"),)
    interfaces: tuple[BridgeState, ...] = (interface("vmbr0", "192.168.4"),)
    """The first one with a subnet has the host's own address."""
    guests: tuple[Guest, ...] = ()
    unreadable: tuple[str, ...] = ()
    """The methods that Proxmox refuses."""


class Proxmox:
    """Answers what `init` reads. The hosts are pve1, pve2 and so on, and their addresses end in 11, 12 and so on."""

    def __init__(self, hosts):
        self.hosts = {f"pve{number}": host for number, host in enumerate(hosts, start=1)}
        placed = [(name, guest) for name, host in self.hosts.items() for guest in host.guests]
        self.guests = dict(enumerate(placed, start=100))
        self.pings = []

    def _host(self, node, method):
        if method in self.hosts[node].unreadable:
            raise FORBIDDEN
        return self.hosts[node]

    def _interfaces(self, node):
        last = 10 + int(node.removeprefix("pve"))
        return [one._replace(cidr=one.cidr and f"{one.cidr}.{last}/24") for one in self.hosts[node].interfaces]

    def address_of(self, node):
        return next((one.cidr.partition("/")[0] for one in self._interfaces(node) if one.cidr), "192.0.2.1")

    def bridges(self, node):
        return tuple(one for one in self._interfaces(node) if "." not in one.name)

    def vlans(self, node):
        self._host(node, "vlans")
        return tuple(one for one in self._interfaces(node) if "." in one.name)

    def host(self, node):
        host = self._host(node, "host")
        used_gib = 1 + sum(guest.memory_gib for guest in host.guests) / 2
        return HostStatus(3600, 8, int(host.memory_gib * GIB), int((host.memory_gib - used_gib) * GIB), "9.2.1")

    def storages(self, node):
        return [
            StorageState(name, kind, frozenset({"images"}), True, True, kind == "nfs", free_gib * GIB)
            for name, free_gib, disk in self.hosts[node].storages
            for kind in ["nfs" if disk == "nfs" else "lvmthin"]
        ]

    def storage_settings(self, node):
        return [{"storage": one.name, "vgname": one.name} for one in self.hosts[node].storages]

    def disks(self, node, listing, _params=None):
        storages = self._host(node, "disks").storages
        if listing == "list":
            return [{"devpath": f"/dev/{one.name}", "type": one.disk} for one in storages]
        return {"children": [{"name": one.name, "children": [{"name": f"/dev/{one.name}"}]} for one in storages]}

    def cluster_vms(self):
        return [
            VmRow(vmid, node, f"app{vmid}", guest.is_container, "", int(guest.memory_gib * GIB), is_running=True)
            for vmid, (node, guest) in self.guests.items()
        ]

    def network_settings(self, row):
        guest = self.guests[row.vmid][1]
        settings = {
            f"net{card}": f"virtio,bridge={name.replace('.', ',tag=')}"
            for card, name in enumerate(guest.networks.split())
        }
        address = f"ip={guest.address}/24,gw={guest.address.rpartition('.')[0]}.1" if guest.address else "ip=dhcp"
        return settings | ({"net0": f"{settings['net0']},{address}"} if guest.is_container else {"ipconfig0": address})

    def root(self, _node):
        def run(command, **_):
            self.pings += command[-1:] if command[0] == "ping" else []
            return CommandResult(1, "", "no reply") if command[0] == "ping" else CommandResult(0, "", "")

        return SimpleNamespace(run=run, where="root@pve1")


class Init:
    """`init` for some hosts. `env` has the values of an existing file, which lacks the last host."""

    def __init__(self, *hosts, env=None, answers=None, vm_count=1):
        self.pve = Proxmox(hosts)
        self.lines = []
        self.answers = list(answers or ())
        questions = SimpleNamespace(report=SimpleNamespace(note=self.lines.append), answer=self._answer)
        members = tuple(ProxmoxHost(name, self.pve.address_of(name), True, False) for name in self.pve.hosts)
        config = build_from_values(env) if env else load_without_file({})[0]
        first = FirstNode("pve1", "", members, self.pve, Mock())
        discovery = ClusterDiscovery(Prompts(questions, uses_defaults=answers is None), config, Mock(), Mock(), first)
        nodes = discovery.nodes(members[-1:] if env else members)
        proposer = Proposer(discovery, nodes, ExistingNodes(config, env or {}), env or {})
        self.review = Review(proposer, proposer.propose(proposer.choose_defaults(vm_count)))

    def _answer(self, question, default, **_):
        answer = self.answers.pop(0)
        self.lines.append(f"{question} [{default}]: {answer}")
        return answer or default

    def play(self):
        """Type all answers, of which the last must accept the table."""
        self.review.ask_about_open_choices()
        self.review.show()
        while self.review.ask_what_to_change("write the file", {}):
            self.review.show()
        assert not self.answers
        return self

    @property
    def text(self):
        return "\n".join(self.lines)

    @property
    def values(self):
        return {setting.key: setting.value for block in self.review.proposal.blocks for setting in block}

    @property
    def vms(self):
        """The host, the storage, the network and the address settings of each VM."""
        configs = (vm.config for vm in self.review.proposal.vms)
        return [(vm.name, vm.disk_storage, ",".join(vm.bridges), vm.ip_config) for vm in configs]
