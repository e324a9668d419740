"""Determines which k3s cluster a VM belongs to, from its notes and tags."""

from collections.abc import Sequence
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import or_none
from homelab.model import MEMBER_TAGS, TAG_SERVER, K3sNode, KnownCluster, VmConfig, VmRow
from homelab.model.settings import NodeConfig
from homelab.runtime.thread_pool import ThreadPool
from homelab.state import vm_notes

PARALLEL_READS = 16


class VmMembership(NamedTuple):
    """What a VM's notes and tags record about its k3s cluster.

    A VM that was joined manually or by an early version of homelab has only a role tag, or nothing at all.
    """

    uuid: str
    ca_hash: str = ""
    """The shortened CA hash of the cluster that it joined, if any."""
    forgotten_ca_hash: str = ""
    """The CA hash of a cluster that it was told to forget, if any."""
    has_role_tag: bool = False
    has_server_tag: bool = False

    @property
    def is_member(self) -> bool:
        """Whether the VM has joined any cluster."""
        return self.ca_hash != "" or self.has_role_tag

    def is_in(self, cluster: KnownCluster, nodes: Sequence[K3sNode]) -> bool:
        """Check whether the VM is a member of this cluster, whose Nodes are `nodes`.

        A Node that is not Ready counts only if the VM records no cluster, because it may have moved to another one.
        """
        return self.is_confirmed_in(cluster, nodes) or (self.ca_hash == "" and bool(self._nodes_of_vm(nodes)))

    def is_confirmed_in(self, cluster: KnownCluster, nodes: Sequence[K3sNode]) -> bool:
        """Check whether the VM records this cluster's CA or has a Ready Node in it."""
        return cluster.has_ca_prefix(self.ca_hash) or any(node.is_ready for node in self._nodes_of_vm(nodes))

    def _nodes_of_vm(self, nodes: Sequence[K3sNode]) -> list[K3sNode]:
        return [node for node in nodes if node.system_uuid == self.uuid != ""]


def membership_of(config: VmConfig) -> VmMembership:
    record = vm_notes.read(config)
    return VmMembership(
        config.uuid,
        record.cluster_ca_hash,
        record.forgotten_cluster,
        bool(MEMBER_TAGS & config.tags),
        TAG_SERVER in config.tags,
    )


class MembershipReader(NamedTuple):
    """Reads the memberships of all VMs that have the name or the VMID of one of these nodes' VMs."""

    pve: Proxmox
    nodes: Sequence[NodeConfig]

    def read(self) -> tuple[VmMembership, ...]:
        """Return the memberships, skipping VMs with an unreadable config. Raise Failed if listing VMs fails."""
        with ThreadPool(PARALLEL_READS) as pool:
            return tuple(membership for membership in pool.map(self._read, self.rows()) if membership)

    def rows(self) -> list[VmRow]:
        names = {node.vm_name for node in self.nodes}
        vmids = {node.vmid for node in self.nodes}
        rows = (row for row in self.pve.cluster_vms() if not row.is_container)
        return [row for row in rows if row.name.lower() in names or row.vmid in vmids]

    def _read(self, row: VmRow) -> VmMembership | None:
        return or_none(lambda: membership_of(self.pve.vm_config(row.node, row.vmid)))


def has_started_over(cluster: KnownCluster, nodes: Sequence[K3sNode], vms: Sequence[VmMembership]) -> bool:
    """Check whether `cluster` consists of one server that has left a cluster whose other servers are a majority."""
    if len(nodes) != 1:
        return False

    # The only node must be among the servers that record another cluster, and at least two more must record that one.
    servers = [vm for vm in vms if vm.has_server_tag and vm.ca_hash and not cluster.has_ca_prefix(vm.ca_hash)]
    only_node = next((vm for vm in servers if vm.uuid == nodes[0].system_uuid), None)
    return only_node is not None and sum(vm.ca_hash == only_node.ca_hash for vm in servers if vm != only_node) > 1


def is_cluster_of_vms(
    cluster: KnownCluster, nodes: Sequence[K3sNode], known: KnownCluster | None, vms: Sequence[VmMembership]
) -> bool:
    """Check whether our VMs belong to `cluster`, although it is not the one that this machine remembers (`known`).

    Without a remembered cluster, they do if one VM is a member or if none is a member of another cluster. With a
    remembered cluster, no VM may be a member elsewhere, and one must either be confirmed in `cluster` (it was joined
    from another machine) or have been told to forget the remembered cluster.
    """
    has_members_elsewhere = any(vm.is_member and not vm.is_in(cluster, nodes) for vm in vms)
    if known is None:
        return not has_members_elsewhere or any(vm.is_in(cluster, nodes) for vm in vms)
    is_confirmed = any(vm.is_confirmed_in(cluster, nodes) or known.has_ca_prefix(vm.forgotten_ca_hash) for vm in vms)
    return is_confirmed and not has_members_elsewhere
