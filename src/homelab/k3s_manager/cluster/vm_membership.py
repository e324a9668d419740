"""Which k3s cluster a VM belongs to, as its notes and tags say."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import HomelabError
from homelab.model import MEMBER_TAGS, K3sNode, KnownCluster, VmConfig, VmRow
from homelab.model.settings import NodeConfig
from homelab.runtime.thread_pool import Workers
from homelab.state import vm_notes

PARALLEL_READS = 16


class VmMembership(NamedTuple):
    """What a VM's notes and tags say about its k3s cluster.

    `ca_hash` is the (shortened) CA hash of the cluster that it joined, `forgotten_ca_hash` that of one it was told to
    forget; both are empty if there is none. VMs that joined by hand or through an early version have only a role tag,
    or nothing.
    """

    uuid: str
    ca_hash: str = ""
    forgotten_ca_hash: str = ""
    has_role_tag: bool = False

    @property
    def is_member(self) -> bool:
        """Has the VM joined any cluster?"""
        return self.ca_hash != "" or self.has_role_tag

    def is_in(self, cluster: KnownCluster, nodes: Sequence[K3sNode]) -> bool:
        """Is the VM a member of this cluster, whose Nodes are `nodes`?

        A Node that is not Ready counts only if no cluster is noted: the VM may have moved to another cluster since.
        """
        return self.is_confirmed_in(cluster, nodes) or (self.ca_hash == "" and bool(self._nodes_of_vm(nodes)))

    def is_confirmed_in(self, cluster: KnownCluster, nodes: Sequence[K3sNode]) -> bool:
        """Does the VM note this cluster's CA, or have a Ready Node in it?"""
        return cluster.is_called(self.ca_hash) or any(node.is_ready for node in self._nodes_of_vm(nodes))

    def _nodes_of_vm(self, nodes: Sequence[K3sNode]) -> list[K3sNode]:
        return [node for node in nodes if node.system_uuid == self.uuid != ""]


def membership_of(config: VmConfig) -> VmMembership:
    record = vm_notes.read(config)
    return VmMembership(config.uuid, record.cluster, record.forgotten_cluster, bool(MEMBER_TAGS & config.tags))


class MembershipReader(NamedTuple):
    """Reads the memberships of all VMs that have the name or the VMID of one of these nodes' VMs."""

    pve: Proxmox
    nodes: Sequence[NodeConfig]

    def read(self) -> tuple[VmMembership, ...]:
        """Skips VMs whose config cannot be read. Raises HomelabError if the VMs cannot be listed."""
        with Workers(PARALLEL_READS) as pool:
            return tuple(membership for membership in pool.map(self._read, self.rows()) if membership)

    def rows(self) -> list[VmRow]:
        names = {node.vm_name for node in self.nodes}
        vmids = {node.vmid for node in self.nodes}
        rows = (row for row in self.pve.cluster_vms() if not row.is_container)
        return [row for row in rows if row.name.lower() in names or row.vmid in vmids]

    def _read(self, row: VmRow) -> VmMembership | None:
        with suppress(HomelabError):
            return membership_of(self.pve.vm_config(row.node, row.vmid))
        return None


def is_cluster_of_vms(
    cluster: KnownCluster, nodes: Sequence[K3sNode], known: KnownCluster | None, vms: Sequence[VmMembership]
) -> bool:
    """Do our VMs belong to `cluster`, although it is not the one remembered on this machine (`known`)?

    Without a remembered cluster: yes if one of the VMs is a member, or if none is a member of any other cluster.
    With one: only if no VM is a member elsewhere, and one is confirmed in `cluster` (it joined from another machine)
    or was told to forget the remembered one.
    """
    has_members_elsewhere = any(vm.is_member and not vm.is_in(cluster, nodes) for vm in vms)
    if known is None:
        return not has_members_elsewhere or any(vm.is_in(cluster, nodes) for vm in vms)
    is_confirmed = any(vm.is_confirmed_in(cluster, nodes) or known.is_called(vm.forgotten_ca_hash) for vm in vms)
    return is_confirmed and not has_members_elsewhere
