"""Turns what `init` has discovered, and what the owner has chosen, into blocks for `.env` and the VMs they describe."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import chain
from typing import NamedTuple

from homelab import config
from homelab.cli.commands.init import vm_layout
from homelab.cli.commands.init.discovery import ClusterDiscovery
from homelab.cli.commands.init.env_text import EnvBlock
from homelab.cli.commands.init.failover import Failover, propose_failover, propose_for_third_server
from homelab.cli.commands.init.hosts import DiscoveredNode, VmNetwork, vm_names
from homelab.cli.commands.init.networks import OWN, HomeNetworks
from homelab.cli.commands.init.node_keys import ExistingNodes, free_numbers, left_out_block, node_block, with_own_values
from homelab.cli.commands.init.storages import MIN_DISK_BYTES
from homelab.cli.commands.init.vm_addresses import AddressChooser
from homelab.cli.commands.init.vm_sizes import ProposedVm, describe_vms
from homelab.errors import or_none
from homelab.model import TAG_SERVER, StorageState, VmFacts, VmRow
from homelab.model.settings import Config, NodeConfig
from homelab.planning.specification.vm_spec import MIN_MEMORY_MIB
from homelab.vm_manager.preflight.addresses import read_guest_networks

SERVER_MEMORY_MIB = 3072
"""A smaller VM becomes a server only if the other hosts are not enough."""
VmsByName = Mapping[str, VmRow]
"""The VMs in Proxmox, by their names in lower case."""


class HostChoices(NamedTuple):
    """The VMs of one host. Where a value is missing, `init` or a run chooses."""

    vm_count: int
    """This includes the VMs that `.env` has already."""
    cores: int = 0
    memory_mib: int = 0
    storage: StorageState | None = None
    disk_bytes: int = 0


class Choices(NamedTuple):
    """Everything that the owner can change."""

    hosts: Mapping[str, HostChoices]
    network: str
    first_address: str = ""
    """An address, DHCP, or empty for the usual addresses."""
    entered_network: VmNetwork | None = None
    """The subnet and the gateway of `first_address`, if the owner has entered them."""
    servers: str = ""
    starts_stopped_vms: bool = False
    virtual_ip: str = ""
    """An address, `failover.NONE`, or empty for the usual address."""

    def with_host(self, name: str, choices: HostChoices) -> "Choices":
        return self._replace(hosts={**self.hosts, name: choices})


class Proposal(NamedTuple):
    """The result of some choices."""

    choices: Choices
    blocks: list[EnvBlock]
    vms: list[ProposedVm]
    failover: Failover


@dataclass(frozen=True)
class Proposer:
    """Proposes VMs for some hosts, in a new `.env` or beside those of an existing one. It asks and prints nothing."""

    discovery: ClusterDiscovery
    hosts: Sequence[DiscoveredNode]
    others: ExistingNodes
    """The VMs that `.env` has already."""
    settings: Mapping[str, str]
    """The values that a run will read besides the proposed ones."""
    configured: Mapping[str, Sequence[NodeConfig]] = field(default_factory=dict)
    """The blocks that `.env` has for these hosts."""
    own_vms: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """For a new `.env`, the names of homelab's VMs on each host, if those names do not tell the hosts."""
    virtual_ips: Collection[str] = ()
    """The addresses that the notes of those VMs reserve. They may not answer at the moment."""

    @cached_property
    def networks(self) -> HomeNetworks:
        first = self.discovery.first_host
        return HomeNetworks(self.hosts, read_guest_networks(first.pve), len(first.members) == 1, self.others.nodes)

    @cached_property
    def _addresses(self) -> AddressChooser:
        return AddressChooser(self.discovery, self.hosts, self.others, self.networks, self.virtual_ips)

    @cached_property
    def _servers(self) -> list[VmFacts]:
        """The servers of `.env`, or none if the file already says whether there is a virtual IP."""
        if "K3S_VIP" in self.others.values:
            return []
        pve = self.discovery.first_host.pve
        names = {block.vm_name for block in self.others.nodes}
        rows = [row for row in pve.cluster_vms() if TAG_SERVER in row.tags and row.name.lower() in names]
        return or_none(lambda: [pve.vm(row.node, row.vmid) for row in rows]) or []

    def name_network(self, name: str) -> str:
        """Return the name of a network for a message. The hosts' own may have several."""
        return name or ", ".join(dict.fromkeys(self.networks.look_up(OWN, host).name for host in self.hosts))

    # --- the first proposal ----------------------------------------------------------------------------------

    def choose_defaults(self, vm_count: int, servers: str = "") -> Choices:
        """Return the first choices: `vm_count` VMs on each host that has room, in the usual network.

        If no host has room and `.env` has no VM yet, every host gets them anyway. With `own_vms`, none is added.
        """
        roomy = [host for host in self.hosts if self.has_room(host)]
        if not (roomy or self.others.nodes):
            roomy = list(self.hosts)
        hosts = {host.name: HostChoices(vm_count if host in roomy else 0) for host in self.hosts}
        hosts |= {host: HostChoices(len(names)) for host, names in self.own_vms.items()}

        usual = self.others.usual_network
        is_usual_available = any(host.has_network(usual) for host in self.hosts)
        return Choices(hosts, usual if is_usual_available else self.networks.options[0].name, servers=servers)

    def has_room(self, host: DiscoveredNode) -> bool:
        """Return False if the host has no VM yet, and is known to lack the memory or the disk space for one."""
        is_full = host.lacks_memory(MIN_MEMORY_MIB) or host.storage.free_bytes < MIN_DISK_BYTES
        return not is_full or self._has_vm(host)

    def _is_too_small_for_server(self, host: DiscoveredNode) -> bool:
        return host.lacks_memory(SERVER_MEMORY_MIB) and not self._has_vm(host)

    def _has_vm(self, host: DiscoveredNode) -> bool:
        names = {*self.discovery.possible_vm_names(host), self.others.default_name_for(host)}
        names.update(self.own_vms.get(host.name, ()))
        return host.name in self.configured or bool(names & vm_layout.list_vm_names(self.discovery.first_host.pve))

    # --- proposing -------------------------------------------------------------------------------------------

    def propose(self, choices: Choices) -> Proposal:
        """Return the VMs for these choices. Raise CannotBegin if there are too many, or BadValue for the address."""
        existing = {
            row.name.lower(): row for row in self.discovery.first_host.pve.cluster_vms() if not row.is_container
        }
        numbers = free_numbers((*self.others.values, *self.others.commented_out))
        nodes = {
            number: self._with_existing_vm(node, existing)
            for node, number in zip(self._lay_out(choices), numbers, strict=False)
        }

        blocks = self._write_blocks(nodes, choices, existing)
        if choices.servers:
            blocks = self._with_unique_names(blocks, existing)

        vms = describe_vms(self._read_back(blocks), nodes, is_new_cluster=not (choices.servers or self.others.nodes))
        propose = partial(propose_for_third_server, self._servers) if self._servers else propose_failover
        failover = propose(
            vms, self.discovery.general, choices.virtual_ip, self._addresses.taken, self._addresses.find_holders
        )
        return Proposal(choices, [*blocks, *self._mark_declined_hosts(choices, numbers)], vms, failover)

    def _lay_out(self, choices: Choices) -> list[DiscoveredNode]:
        """Return one entry for each VM. Small hosts come last, because the first VMs of a new cluster are servers."""
        hosts = sorted(self.hosts, key=self._is_too_small_for_server)
        return [node for host in hosts for node in self._divide(host, choices)]

    def _divide(self, host: DiscoveredNode, choices: Choices) -> list[DiscoveredNode]:
        """Return one entry for each VM that the host is to get."""
        wanted = choices.hosts[host.name]
        configured = self.configured.get(host.name, ())
        if wanted.vm_count <= len(configured):
            return []

        network = self.networks.look_up(configured[0].bridges[0] if configured else choices.network, host)
        if entered := choices.entered_network:
            network = entered._replace(name=network.name)
        node = host._replace(
            chosen_network=network, chosen_storage=wanted.storage, cores=wanted.cores, disk_bytes=wanted.disk_bytes
        )
        own = self.own_vms.get(host.name, ())
        taken = self.others.taken_names if self.others.nodes else set(chain.from_iterable(self.own_vms.values()))
        if own:
            node = node._replace(vm_name=own[0], is_renamed=True)
        elif taken and not configured:
            node = vm_layout.with_free_name(node, self.others.default_name_for(node), taken)

        reserve_mib = self.discovery.general.policy.host_reserve_mib
        shares = vm_layout.divide_node(
            self.discovery.first_host.pve, node, wanted.vm_count, reserve_mib, configured, taken, own
        )
        return [share._replace(memory_mib=wanted.memory_mib or share.memory_mib) for share in shares]

    def _find_row(self, node: DiscoveredNode, existing: VmsByName) -> VmRow | None:
        """Return the VM in Proxmox that has one of the names which this entry could get, if there is one."""
        names = reversed(self.discovery.possible_vm_names(node))
        return next((existing[name] for name in names if name in existing), None)

    def _with_existing_vm(self, node: DiscoveredNode, existing: VmsByName) -> DiscoveredNode:
        row = self._find_row(node, existing)
        return node._replace(existing_vm=self.discovery.first_host.pve.vm_config(row.node, row.vmid) if row else None)

    # --- the blocks ------------------------------------------------------------------------------------------

    def _write_blocks(
        self, nodes: Mapping[int, DiscoveredNode], choices: Choices, existing: VmsByName
    ) -> list[EnvBlock]:
        """Return the block of each VM, which `nodes` has by block number."""
        ip_configs = self._addresses.choose_ip_configs(list(nodes.values()), choices.first_address)
        first_blocks = {name: self.others.settings_of(blocks[0]) for name, blocks in self.configured.items()}

        blocks = []
        for number, node in nodes.items():
            block = node_block(number, node, self.others, ip_configs.get(node.label, ""), self._read_fingerprint(node))
            row = self._find_row(node, existing)
            # The storages and bridges of a VM on another host say nothing about this one.
            if row and row.node == node.name and node.existing_vm:
                block = with_own_values(block, number, node.existing_vm, first_blocks.get(node.name, ()))
            first_blocks.setdefault(node.name, block)
            blocks.append(block)
        return blocks

    def _read_fingerprint(self, node: DiscoveredNode) -> str:
        """Return the fingerprint for the first block of a host if `.env` pins certificates, and otherwise nothing."""
        is_pinned = self.others.has_any("PROXMOX_FINGERPRINT")
        return self.discovery.read_fingerprint(node) if is_pinned and node.is_first_vm else ""

    def _with_unique_names(self, blocks: list[EnvBlock], existing: VmsByName) -> list[EnvBlock]:
        """Rename the first VMs of a standalone host if the cluster that they join may have nodes of the same name."""
        if self.others.nodes or self.own_vms or not self.networks.is_standalone:
            return blocks
        host = self.hosts[0]
        name_block = vm_layout.unique_vm_name_block(host, existing.values())
        return [*vm_layout.rename_vms(blocks, *vm_names(host)), name_block] if name_block else blocks

    def _read_back(self, blocks: Sequence[EnvBlock]) -> Config:
        """Return the settings that a run would have with these blocks."""
        values = {setting.key: setting.value for block in blocks for setting in block}
        return config.build_from_values({**values, **self.settings})

    def _mark_declined_hosts(self, choices: Choices, numbers: Iterator[int]) -> list[EnvBlock]:
        """Return a block for each host that has room but gets no VM, which records that it was left out."""
        declined = [host for host in self.hosts if not choices.hosts[host.name].vm_count and self.has_room(host)]
        return [left_out_block(number, host) for host, number in zip(declined, numbers, strict=False)]
