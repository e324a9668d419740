"""Clears the way for another attempt to create the cluster, after the first start of k3s has failed."""

from homelab.guest.access.login import MountedShell
from homelab.k3s_manager.cluster.vm_membership import membership_of
from homelab.k3s_manager.membership import rejoin
from homelab.k3s_manager.nodes.etcd_member import DATABASE, LocalMember
from homelab.k3s_manager.service import server_data
from homelab.model import VmConfig
from homelab.planning.specification.data_disk import has_restored_data_disk

CLUSTER_KEYS = ("/bootstrap/", "/minions/")
"""Parts of the etcd keys for k3s' bootstrap data and for Nodes. Every cluster that has been Ready has both."""


def set_unused_database_aside(shell: MountedShell, config: VmConfig, data_dir: str, stamp: str) -> str:
    """Move an etcd database that has never held a cluster aside. Return its new path, or "" if nothing was moved.

    k3s cannot start from such a database. The database itself is searched, because a run may have been killed before
    it recorded that the server was Ready. Raises Failed, also if the database cannot be read.
    """
    member = LocalMember(shell, data_dir)
    if membership_of(config).is_member or has_restored_data_disk(config):
        return ""
    if not member.has_file(DATABASE) or member.contains_any(*CLUSTER_KEYS):
        return ""
    name = config.name.lower()
    rejoin.stop_server(shell, name)
    if member.contains_any(*CLUSTER_KEYS):  # k3s has got further in the meantime
        return ""
    return server_data.move_database_aside(shell, name, stamp, data_dir)
