"""Shows the proposal of `init`, and lets the owner change it until they accept it."""

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Interface, IPv4Network

from homelab.cli.commands.init import failover, table
from homelab.cli.commands.init.hosts import DiscoveredNode, VmNetwork
from homelab.cli.commands.init.networks import OWN
from homelab.cli.commands.init.node_keys import DHCP
from homelab.cli.commands.init.prompts import NOTHING_WRITTEN, Declined
from homelab.cli.commands.init.proposal import Choices, Proposal, Proposer
from homelab.cli.commands.init.storages import MIN_DISK_BYTES, has_room
from homelab.cli.commands.init.vm_layout import MAX_VMS_PER_NODE
from homelab.cli.commands.init.vm_sizes import ProposedVm
from homelab.config import parsers
from homelab.config.parsers import BadValue
from homelab.config.virtual_ip import parse_virtual_ip
from homelab.context.prompts import NO, YES
from homelab.errors import Failed
from homelab.model import MIB
from homelab.model.sizes import format_bytes
from homelab.planning.specification.vm_spec import MIN_MEMORY_MIB, static_address
from homelab.vm_manager.preflight.storage import accepts_vm_disks

SYNONYMS = {"host": "vms", "hosts": "vms", "cpu": "cores", "ram": "memory", "disk": "storage", "vlan": "network"}
"""Words that the table suggests, and the change that each stands for."""
WITH_PREFIX = "192.168.30.200/24"
MAX_CORES = 1024
"""For a host whose size cannot be read."""


@dataclass
class Review:
    """The questions about one proposal. Each replaces `proposal`, but only with one that can be built."""

    proposer: Proposer
    proposal: Proposal

    def __post_init__(self) -> None:
        self.prompts = self.proposer.discovery.prompts

    @property
    def choices(self) -> Choices:
        return self.proposal.choices

    def show(self, notes: Sequence[str] = ()) -> None:
        """Print the table, and these further notes."""
        for line in ("", *table.describe_proposal(self.proposer, self.proposal), *notes, ""):
            self.prompts.say(line)

    def ask_what_to_change(self, action: str, more: Mapping[str, Callable[[], None]]) -> bool:
        """Ask for one change and make it. Return False if the owner accepts the proposal instead.

        `action` says what accepting does, and `more` has further changes by the word that selects them. Raise Declined
        if the owner says no.
        """
        changes = {
            "vms": self.ask_vm_counts,
            "cores": self.ask_cores,
            "memory": self.ask_memory,
            "storage": self.ask_storage,
            "network": self.ask_network,
            "addresses": self.ask_addresses,
        }
        if subnet := self.proposal.failover.subnet:
            changes["vip"] = partial(self.ask_virtual_ip, subnet)
        if not self._list_new_vms():  # existing VMs keep their sizes and addresses
            changes = {"vms": self.ask_vm_counts}
        changes = {**changes, **more}

        self.prompts.explain(f"Press Enter to {action}, or type what to change")
        word = self.prompts.ask(f"({', '.join(changes)})", "", partial(parse_change, words=list(changes)))
        if word:
            changes[word]()
        return bool(word)

    def change(self, choices: Choices) -> None:
        """Use these choices. Raise BadValue, and change nothing, if they do not work."""
        try:
            proposal = self.proposer.propose(choices)
        except Failed as error:
            raise BadValue(error.why, "something else") from error
        self.proposal = proposal

    def _list_new_vms(self) -> list[ProposedVm]:
        return [vm for vm in self.proposal.vms if not vm.node.existing_vm]

    def _ask(self, question: str, default: str, apply: Callable[[str], None]) -> None:
        """Ask until `apply` accepts the answer. The default changes nothing."""
        self.prompts.ask(question, default, lambda answer: None if answer == default else apply(answer))

    # --- each host -------------------------------------------------------------------------------------------

    def _each_host(self) -> Iterator[tuple[ProposedVm, str]]:
        """Yield the first new VM of each host, and how a question names the host's VMs."""
        for name in dict.fromkeys(vm.node.name for vm in self._list_new_vms()):
            first_vm, *others = (vm for vm in self._list_new_vms() if vm.node.name == name)
            yield first_vm, f"{'each' if others else 'the'} VM on {name}"

    def ask_vm_counts(self) -> None:
        self.prompts.explain("Each VM becomes one k3s node. The VMs of a host share its memory and storage.")
        for host in self.proposer.hosts:
            default = str(self.choices.hosts[host.name].vm_count)
            self._ask(f"Number of VMs on {host.name}", default, partial(self._set_vm_count, host))

    def _set_vm_count(self, host: DiscoveredNode, answer: str) -> None:
        configured_count = len(self.proposer.configured.get(host.name, ()))
        vm_count = parsers.whole_number(configured_count, MAX_VMS_PER_NODE)(answer)
        if vm_count == configured_count and all(vm.node.name == host.name for vm in self.proposal.vms):
            raise BadValue("no VM would be left", "a larger number")
        try:
            self.change(self.choices.with_host(host.name, self.choices.hosts[host.name]._replace(vm_count=vm_count)))
        except BadValue as bad:
            raise BadValue(bad.why, "a smaller number") from bad

    def ask_cores(self) -> None:
        for vm, name in self._each_host():
            self._ask(f"Cores for {name}", str(vm.size.cores) if vm.size else "", partial(self._set_cores, vm.node))

    def _set_cores(self, host: DiscoveredNode, answer: str) -> None:
        cores = parsers.whole_number(1, host.memory.host.threads if host.memory else MAX_CORES)(answer)
        self.change(self.choices.with_host(host.name, self.choices.hosts[host.name]._replace(cores=cores)))

    def ask_memory(self) -> None:
        for vm, name in self._each_host():
            supply = vm.node.memory
            free = f" ({format_bytes(max(supply.uncommitted_mib, 0) * MIB)} unassigned)" if supply else ""
            default = format_bytes(vm.size.memory_mib * MIB) if vm.size else ""
            self._ask(f"Memory for {name}{free}", default, partial(self._set_memory, vm.node))

    def _set_memory(self, host: DiscoveredNode, answer: str) -> None:
        memory_mib = parsers.memory_size(MIN_MEMORY_MIB)(_with_unit(answer))
        choices = self.choices.with_host(host.name, self.choices.hosts[host.name]._replace(memory_mib=memory_mib))
        for vm in self.proposer.propose(choices).vms:
            if vm.problem and vm.node.name == host.name:
                raise BadValue(vm.problem.why, "a smaller size")
        self.change(choices)

    def ask_storage(self) -> None:
        for vm, name in self._each_host():
            host = vm.node
            usable = [storage for storage in host.storages if accepts_vm_disks(storage)]
            if len(usable) > 1:
                kinds = {storage: kind.value for storage, kind in host.disk_kinds.items()}
                rows = [(one.name, f"{format_bytes(one.free_bytes)} free", kinds.get(one.name, "")) for one in usable]
                self._list_numbered(rows)
                self._ask(f"Storage for {name}", vm.config.disk_storage, partial(self._set_storage, host))

            # The answer may have replaced the proposal, and with it the size of the disk.
            block = next(one for one in self._list_new_vms() if one.node.name == host.name).config
            self._ask(f"Disk size for {name}", format_bytes(block.disk_bytes), partial(self._set_disk_size, host))

    def _set_storage(self, host: DiscoveredNode, answer: str) -> None:
        usable = {storage.name: storage for storage in host.storages if accepts_vm_disks(storage)}
        storage = usable.get(_pick(answer, list(usable)))
        if storage is None:
            raise BadValue(f"{host.name} has no such storage for VM disks", f"one of {', '.join(usable)}")
        if not has_room(storage):
            raise BadValue(f"it has less than {format_bytes(2 * MIN_DISK_BYTES)} free", "another storage")
        moved = self.choices.hosts[host.name]._replace(storage=storage, disk_bytes=0)
        self.change(self.choices.with_host(host.name, moved))

    def _set_disk_size(self, host: DiscoveredNode, answer: str) -> None:
        disk_bytes = parsers.disk_size(_with_unit(answer))
        vms = [vm for vm in self._list_new_vms() if vm.node.name == host.name]
        storage = self.proposer.others.storage_for(vms[0].node)
        if disk_bytes < MIN_DISK_BYTES:
            raise BadValue(f"Ubuntu and k3s need {format_bytes(MIN_DISK_BYTES)}", "a larger size")
        if disk_bytes * len(vms) > storage.free_bytes:
            raise BadValue(f"{storage.name} has only {format_bytes(storage.free_bytes)} free", "a smaller size")
        self.change(self.choices.with_host(host.name, self.choices.hosts[host.name]._replace(disk_bytes=disk_bytes)))

    def _list_numbered(self, rows: Sequence[Sequence[str]]) -> None:
        self.prompts.explain("", *table.align([(str(number), *row) for number, row in enumerate(rows, start=1)]))

    # --- the network -----------------------------------------------------------------------------------------

    def ask_about_open_choices(self) -> None:
        """Ask about the network if there are several, and for an address if no host or guest shows the subnet."""
        if not self._list_new_vms():
            return
        if len(self.proposer.networks.options) > 1:
            self.ask_network()
        else:
            self._ask_for_unknown_subnet()

    def ask_network(self) -> None:
        proposer = self.proposer
        names = list(dict.fromkeys([*(name for name, _ in proposer.networks.options), self.choices.network]))
        subnets = {name: proposer.networks.look_up(name, proposer.hosts[0]).subnet for name in names}
        self._list_numbered(
            [
                (proposer.name_network(network), str(subnets[network] or "?"), table.describe_users(proposer, network))
                for network in names
            ]
        )
        default = str(names.index(self.choices.network) + 1)
        self._ask("Network for the VMs", default, partial(self._set_network, names))
        self._ask_for_unknown_subnet()

    def _set_network(self, names: Sequence[str], answer: str) -> None:
        name = _pick(answer, names)
        if name != OWN and ("," in name or not any(host.has_network(name) for host in self.proposer.hosts)):
            wanted = "a number from the list, a bridge, or a name such as vmbr0.40 for VLAN 40"
            raise BadValue("no host has that bridge", wanted)
        if name == self.proposer.name_network(OWN):
            name = OWN
        self.change(self.choices._replace(network=name, first_address="", entered_network=None))

    def _ask_for_unknown_subnet(self) -> None:
        new = self._list_new_vms()
        if not any(vm.node.network or static_address(vm.config.ip_config) for vm in new):
            name = new[0].node.vm_network.name
            self.prompts.explain(
                f"A k3s server needs a fixed address, but init cannot tell the subnet and gateway of {name}.",
                f"Enter a free address with its prefix length, such as {WITH_PREFIX}.",
            )
            self.ask_addresses()

    def ask_addresses(self) -> None:
        default = static_address(self._list_new_vms()[0].config.ip_config) or DHCP
        self._ask(f'First address for the VMs, or "{DHCP}"', default, self._set_first_address)

    def _set_first_address(self, answer: str) -> None:
        """Use the answer as the first address, and ask for the gateway if its network is new or has none."""
        if answer.lower() == DHCP:
            self.change(self.choices._replace(first_address=DHCP))
            return

        networks = dict.fromkeys(vm.node.vm_network for vm in self._list_new_vms())
        address, network = parse_first_address(answer, list(networks))
        entered = self.choices.entered_network
        known_network = self.proposer.networks.find_by_address(address)
        if known_network and known_network.name not in {vm_network.name for vm_network in networks}:
            raise BadValue(f"it is on {known_network.name}", "another address, or nothing and then change the network")

        if network not in networks or not network.gateway:
            assert network.subnet is not None
            usual_gateway = network.gateway or str(network.subnet[1])
            entered = self.prompts.ask("Gateway", usual_gateway, partial(_with_gateway, network))
        self.change(self.choices._replace(first_address=address, entered_network=entered))

    def ask_virtual_ip(self, subnet: IPv4Network) -> None:
        default = self.proposal.failover.virtual_ip or failover.NONE
        self._ask(f'Virtual IP, or "{failover.NONE}"', default, partial(self._set_virtual_ip, subnet))

    def _set_virtual_ip(self, subnet: IPv4Network, answer: str) -> None:
        if answer.lower() in (failover.NONE, *NO):
            self.change(self.choices._replace(virtual_ip=failover.NONE))
            return
        address = parse_virtual_ip(answer)
        wanted = f"a free address in {subnet}, or {failover.NONE}"
        if not failover.is_host_address(address, subnet):
            raise BadValue("it is not an address in the network of the servers", wanted)
        choices = self.choices._replace(virtual_ip=address)
        if self.proposer.propose(choices).failover.virtual_ip != address:
            raise BadValue("another machine or one of the VMs has that address", wanted)
        self.change(choices)


def parse_change(answer: str, words: Sequence[str]) -> str:
    """Return the word that the answer names or begins, or "" if it accepts the proposal. Raise Declined for a no."""
    answer = answer.lower().strip("\"'")
    if answer in NO:
        raise Declined(NOTHING_WRITTEN)
    if answer in ("", *YES):
        return ""
    matches = [word for word in words if word.startswith(SYNONYMS.get(answer, answer))]
    if len(matches) != 1:
        raise BadValue("it is not one of these words", "one of them, nothing to continue, or no to quit")
    return matches[0]


def parse_first_address(answer: str, networks: Sequence[VmNetwork]) -> tuple[str, VmNetwork]:
    """Return an address and its network, which is one of these unless the answer has another prefix length."""
    subnets = "".join(
        f"an address in {subnet}, " for subnet in dict.fromkeys(option.subnet for option in networks) if subnet
    )
    wanted = f"{subnets}an address with its prefix length such as {WITH_PREFIX}, or {DHCP}"

    with suppress(ValueError):
        typed = IPv4Interface(answer.replace(" ", ""))
        containing = next((option for option in networks if option.subnet and typed.ip in option.subnet), None)
        network = VmNetwork.parse(networks[0].name, str(typed), containing.gateway if containing else "")
        if containing and "/" not in answer:
            network = containing
        if network.subnet and typed.ip not in (network.subnet[0], network.subnet[-1]):
            return str(typed.ip), network
    raise BadValue("it is not an address in the network of the VMs", wanted)


def _with_gateway(network: VmNetwork, answer: str) -> VmNetwork:
    entered = VmNetwork.parse(network.name, str(network.subnet), answer)
    if not entered.gateway:
        raise BadValue(f"it is not an address in {network.subnet}", "the address of your router in that network")
    return entered


def _with_unit(answer: str) -> str:
    """Read a small number without a unit as GiB."""
    return f"{answer}G" if re.fullmatch(r"[0-9]{1,3}(\.[0-9]+)?", answer) else answer


def _pick(answer: str, names: Sequence[str]) -> str:
    """Return the name with that number in a printed list, or with that spelling in any case, or else the answer."""
    by_answer = {name.lower(): name for name in names} | {str(number): name for number, name in enumerate(names, 1)}
    return by_answer.get(answer.lower(), answer)
