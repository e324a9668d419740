"""Checks whether the VMs of all k3s servers are stopped, in which case connecting to them could only time out."""

from collections.abc import Iterable

from homelab.clients.proxmox.client import Proxmox
from homelab.errors import or_none
from homelab.model import KnownCluster, VmFacts


class StoppedServers:
    """The VMs of the servers that earlier runs saw, if this run found all of them stopped."""

    def __init__(self, pve: Proxmox) -> None:
        self._pve = pve
        self._vms: list[VmFacts] = []

    def note(self, cluster: KnownCluster | None, vms: Iterable[VmFacts]) -> None:
        """Remember the cluster's servers among these VMs, unless a server is running or is not among them.

        This stops reading `vms` as soon as it has found every server stopped.
        """
        uuids = {server.uuid for server in cluster.servers} if cluster else set()
        servers = []
        for vm in vms:
            if vm.config.uuid in uuids and vm.status.status == "stopped":
                servers.append(vm)
                if {server.config.uuid for server in servers} == uuids:
                    self._vms = servers
                    return
        self._vms = []

    def are_still_stopped(self) -> bool:
        """Ask Proxmox whether every server is stopped at this moment. Return False if that is unknown."""
        return bool(self._vms) and all(map(self._is_stopped, self._vms))

    def _is_stopped(self, vm: VmFacts) -> bool:
        return or_none(lambda: self._pve.vm_status(vm.node, vm.vmid).status) == "stopped"
