"""Read-only Proxmox requests that return typed data, with one module for each subject."""

from homelab.clients.proxmox.queries.hosts import HostQueries
from homelab.clients.proxmox.queries.storages import StorageQueries
from homelab.clients.proxmox.queries.vms import VmQueries


class ProxmoxQueries(HostQueries, VmQueries, StorageQueries):
    """The read-only client."""
